"""The Lua code around each script. It builds the script's globals, and stops the script when its time is over."""

from __future__ import annotations

from typing import Final

#: A Lua chunk that returns true and the script's result, or false, an error's text and its line.
#:
#: `host(library, name, ...)` calls a Python function. It returns a table with `n` results, a table with `problem`, or
#: nothing if the script has to stop.
PRELUDE: Final = rb"""
local host, bytecode, keys, argv, seconds, bytes_max, version, version_number = ...
local clock, sethook, getinfo, load, setfenv = os.clock, debug.sethook, debug.getinfo, loadstring, setfenv
local pcall, xpcall, error, type, tostring, rawget, unpack = pcall, xpcall, error, type, tostring, rawget, unpack
local byte, rep, sort, foreach, foreachi = string.byte, string.rep, table.sort, table.foreach, table.foreachi

-- Stopping. Once `stopped` is set, no pcall of the script can catch the error.

local deadline, stopped = clock() + seconds, nil
local function go_on()
    if not stopped and clock() > deadline then stopped = "the script ran for more than " .. seconds * 1000 .. " ms" end
    if stopped then error(stopped, 0) end
end

local function caught(ok, ...)
    if stopped then error(stopped, 0) end
    local problem = ...
    if not ok and type(problem) == "table" and type(rawget(problem, "err")) == "string" then
        return false, problem.err
    end
    return ok, ...
end

local function hosted(library, name)
    return function(...)
        go_on()
        local size = 0 -- Python copies each argument, even if all are the same string.
        for _, word in next, {...} do size = size + (type(word) == "string" and #word or 0) end
        if size > bytes_max then error("the arguments have more than " .. bytes_max .. " bytes", 2) end
        local results = host(library, name, ...)
        if not results then
            stopped = "stopped"
            go_on()
        end
        if results.problem then error(results.problem, 2) end
        return unpack(results, 1, results.n)
    end
end

-- Lua's own libraries. The debug hook that checks the time runs only in Lua code. So `in_lua` wraps each callback.

local function in_lua(what)
    if type(what) == "function" then return function(...) return what(...) end end
    if type(what) == "table" then return function(key) return what[key] end end
    return what
end

local function less(a, b) return a < b end
function table.sort(list, order) sort(list, order and in_lua(order) or less) end
function table.foreach(list, call) return foreach(list, in_lua(call)) end
function table.foreachi(list, call) return foreachi(list, in_lua(call)) end
function string.rep(text, count) return text == "" and "" or rep(text, count) end

local check_pattern = hosted("sandbox", "check_pattern")
local function check(text, pattern, has_anchors, is_plain)
    pattern = tostring(pattern)
    check_pattern(pattern, #tostring(text), has_anchors and byte(pattern) == 94, is_plain and true or false)
end

local original = {}
for name, call in next, string do original[name] = call end
function string.find(text, pattern, from, is_plain)
    check(text, pattern, true, is_plain)
    return original.find(text, pattern, from, is_plain)
end
function string.match(text, pattern, from)
    check(text, pattern, true)
    return original.match(text, pattern, from)
end
function string.gsub(text, pattern, replacement, count)
    check(text, pattern, true)
    return original.gsub(text, pattern, in_lua(replacement), count)
end
function string.gmatch(text, pattern)
    check(text, pattern, false)
    local following = original.gmatch(text, pattern)
    return function()
        go_on()
        return following()
    end
end
string.gfind, string.dump = string.gmatch, nil
-- Hide the strings' metatable. With its own `__tostring`, a script could show `check` a harmless pattern.
getmetatable("").__metatable = {__index = string}

-- The script's globals. Left out: coroutines, which escape the time limit, and `loadstring`, which accepts bytecode.

local ask = hosted("sandbox", "ask")
local globals = {
    KEYS = keys,
    ARGV = argv,
    pcall = function(...) return caught(pcall(...)) end,
    -- Skip `handle` after the time limit. Lua would call it with the hook off, so it could run for ever.
    xpcall = function(call, handle) return caught(xpcall(call, function(e) return stopped or handle(e) end)) end,
    redis = {
        pcall = ask,
        call = function(...)
            local reply = ask(...)
            if type(reply) == "table" and reply.err then error(reply) end
            return reply
        end,
        error_reply = function(text)
            text = original.gsub(text, "^%-", "")
            return {err = original.find(text, " ", 1, true) and text or "ERR " .. text}
        end,
        status_reply = function(text) return {ok = text} end,
        sha1hex = hosted("sandbox", "sha1hex"),
        setresp = function(number) if number ~= 2 then error("scripts speak only RESP2 here", 2) end end,
        replicate_commands = function() return true end,
        set_repl = function() end,
        log = function() end,
        LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
        REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
        REDIS_VERSION = version, REDIS_VERSION_NUM = version_number,
    },
}
for _, name in ipairs{"assert", "error", "getmetatable", "ipairs", "math", "next", "pairs", "rawequal", "rawget",
    "rawset", "select", "setmetatable", "string", "table", "tonumber", "tostring", "type", "unpack", "_VERSION"} do
    globals[name] = _G[name]
end
globals._G = globals

-- Redis's libraries are loaded at their first use.
local unchanged = {string = original, table = {concat = table.concat}, math = {floor = math.floor, huge = math.huge}}
local function library(_, name)
    local found = {}
    if name == "cjson" then
        local code, depth_max = hosted("sandbox", "cjson")()
        found = setfenv(load(code), setmetatable(unchanged, {__index = _G}))(depth_max)
    elseif name == "bit" or name == "cmsgpack" or name == "struct" then
        for _, each in next, hosted("sandbox", "names")(name) do found[each] = hosted(name, each) end
    else
        error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end
    rawset(globals, name, found)
    return found
end
setmetatable(globals, {__index = library, __newindex = function() error("Attempt to modify a readonly table", 2) end})

-- The run.

local line = 0
local function note_line(problem)
    for level = 2, 20 do
        local frame = getinfo(level, "Sl")
        if frame and frame.source == "@user_script" then
            line = frame.currentline
            break
        end
    end
    return problem
end

local script = setfenv(load(bytecode), globals)
local _, ok, result = pcall(function()
    sethook(go_on, "", 100)
    local ok, result = xpcall(script, note_line)
    sethook()
    return ok, result
end)
sethook()
if stopped then return false, "ERR " .. stopped, line end
if ok == true then return true, result, 0 end
if type(result) == "table" and type(rawget(result, "err")) == "string" then return false, result.err, line end
local is_text = type(result) == "string" or type(result) == "number"
return false, "ERR " .. (is_text and result or "the script failed with a " .. type(result)), line
"""
