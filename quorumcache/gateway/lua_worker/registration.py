"""The Lua code around a function library. Each FCALL runs the library's code again, and then calls one function."""

from typing import Final

#: A Lua chunk that returns a function. That function runs the library, and then calls the function `wanted`. If
#: `wanted` is nil, it returns the name, description and flags of each function. `scope` is the metatable of the
#: library's environment. As in Redis, the library sees no other global than a small `redis` while it loads.
REGISTRATION: Final = rb"""
local library, scope, wanted, keys, argv = ...
local error, ipairs, lower, next, select, type = error, ipairs, string.lower, next, select, type
local find, globals = string.find, scope.__index
local callbacks, described, is_loading = {}, {}, true
local known_flags = {"no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"}

local function refuse(text) error({err = "ERR " .. text}) end

local function text_of(value)
    return (type(value) == "string" or type(value) == "number") and value .. ""
end

local function flags_of(list)
    if type(list) ~= "table" then
        refuse("flags argument to redis.register_function must be a table representing function flags")
    end
    local given, flags = {}, {}
    for _, flag in ipairs(list) do given[lower(text_of(flag) or "")] = true end
    for _, flag in ipairs(known_flags) do
        if given[flag] then flags[#flags + 1], given[flag] = flag, nil end
    end
    if next(given) then refuse("unknown flag given") end
    return flags
end

local function named(arguments)
    if type(arguments) ~= "table" then
        refuse("calling redis.register_function with a single argument is only applicable to Lua table " ..
            "(representing named arguments).")
    end
    local found = {}
    for key, value in next, arguments do
        key = lower(text_of(key) or refuse("named argument key given to redis.register_function is not a string"))
        if key == "function_name" or key == "description" then
            found[key] = text_of(value) or refuse(key .. " argument given to redis.register_function must be a string")
        elseif key == "callback" then
            found[key] = type(value) == "function" and value
                or refuse("callback argument given to redis.register_function must be a function")
        elseif key == "flags" then
            found[key] = flags_of(value)
        else
            refuse("unknown argument given to redis.register_function")
        end
    end
    if not found.function_name then refuse("redis.register_function must get a function name argument") end
    if not found.callback then refuse("redis.register_function must get a callback argument") end
    return found.function_name, found.callback, found.description, found.flags
end

local function register_function(...)
    if not is_loading then refuse("redis.register_function can only be called on FUNCTION LOAD command") end
    local count, name, callback = select("#", ...), ...
    local description, flags
    if count == 1 then
        name, callback, description, flags = named(name)
    elseif count == 2 then
        name = text_of(name) or refuse("first argument to redis.register_function must be a string")
        if type(callback) ~= "function" then refuse("second argument to redis.register_function must be a function") end
    else
        refuse("wrong number of arguments to redis.register_function")
    end
    if not find(name, "^[%w_]+$") then
        refuse("Library names can only contain letters, numbers, or underscores(_) and must be at least one " ..
            "character long")
    end
    if callbacks[name] then refuse("Function already exists in the library") end
    callbacks[name], described[#described + 1] = callback, {name, description or false, flags or {}}
end

local strict = {__index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end}
local redis = {register_function = register_function}
for name, value in globals.pairs(globals.redis) do
    if find(lower(name), "^log") or find(name, "^REDIS_VERSION") then redis[name] = value end
end

return function()
    scope.__index = setmetatable({redis = setmetatable(redis, strict), server = redis}, strict)
    library()
    scope.__index, is_loading = globals, false
    if not wanted then return described end
    return (callbacks[wanted] or refuse("Function not found"))(keys, argv)
end
"""
