"""The Lua code around each script. It builds the script's globals, and reports how the script ended."""

from typing import Final

#: A Lua chunk that takes `host`, and returns a function that runs one script. That function returns true and the
#: script's result, or false, an error's text and its line. With `registration`, the script is a library
#: (registration.py).
#:
#: `host(library, name, count, arguments)` calls a Python function. It returns a table with `n` results, a table with
#: `problem`, or nothing if the script has to stop.
PRELUDE: Final = rb"""
local host = ...
local getinfo, load, setfenv, select, tonumber = debug.getinfo, loadstring, setfenv, select, tonumber
local pcall, xpcall, error, type, tostring, rawget, unpack = pcall, xpcall, error, type, tostring, rawget, unpack
local byte, find, gsub, lower = string.byte, string.find, string.gsub, string.lower
string.dump = nil

-- Stopping. Once `stopped` is set, no pcall of the script can catch the error.

local stopped, open_pcalls = false, 0

local function caught(ok, ...)
    open_pcalls = open_pcalls - 1
    if stopped then error("stopped") end
    local problem = ...
    if not ok and type(problem) == "table" and type(rawget(problem, "err")) == "string" then
        return false, problem.err
    end
    return ok, ...
end

local function hosted(library, name)
    return function(...)
        local results = not stopped and host(library, name, select("#", ...), {...})
        if not results then
            stopped = true
            error("stopped")
        end
        if results.problem then error(results.problem, 2) end
        return unpack(results, 1, results.n)
    end
end

-- Lua counts the range of `unpack` in 32 bits, and overruns its stack if the count overflows (CVE-2025-46817).
local function checked_unpack(...)
    local list, first, last = ...
    if type(list) ~= "table" then error("bad argument #1 to 'unpack' (table expected, got " .. type(list) .. ")", 2) end
    first, last = tonumber(first) or 1, tonumber(last) or #list
    if first - last >= 1 and first < 2^31 and last >= -2^31 then return end
    if not (first >= -2^31 and last < 2^31 and last - first < 8000 and last - first > -1) then
        error("too many results to unpack", 2)
    end
    return unpack(...)
end

-- Return `...`, filled up with nil to `count` values (varargs.py).
local function pad(count, ...)
    if select("#", ...) >= count then return ... end
    return unpack({...}, 1, count)
end

local send, defer, unused_lines = hosted("redis", "call"), hosted("redis", "defer"), ""
local chunk = "@user_script"

-- Return the line of the running `redis.call` if the script can neither see its reply nor catch its error. Otherwise
-- return 0. A function has no `namewhat` if it runs as a metamethod, or after a tail call.
local function deferrable_line()
    local caller = open_pcalls == 0 and getinfo(3, "l")
    if not caller then return 0 end
    local line = caller.currentline
    if line < -1 then return -1 - line end  -- See `with_marked_statements` in unused.py.
    if line < 1 or byte(unused_lines, line) ~= 1 or getinfo(3, "S").source ~= chunk then return 0 end
    return getinfo(2, "n").namewhat ~= "" and line or 0
end

-- Joining. A loop that adds or removes one small item at a time becomes one command for many items.

local ITEM_WORDS = {rpush = 1, lpush = 1, sadd = 1, srem = 1, hdel = 1, zrem = 1, hset = 2, zadd = 2}
local SEPARATE_CALLS, JOINED_WORDS_MAX, WORD_BYTES_MAX = 64, 4000, 256
local loop_line, loop_name, loop_key, item_words, calls, joined, joined_count = 0, nil, nil, nil, 0, {}, 0

local function flush()
    local count = joined_count
    joined_count = 0
    if count > 0 then defer(loop_line, loop_name, loop_key, unpack(joined, 1, count)) end
end

local function ask(line, ...)
    flush()
    return send(line, ...)
end

local function is_small(word)
    local kind = type(word)
    return kind == "number" or kind == "string" and #word <= WORD_BYTES_MAX
end

-- Take a deferrable call into the joined command, and return true. Or return false, if it has to be sent by itself.
local function join(line, count, name, key, first, second)
    if line ~= loop_line or name ~= loop_name or key ~= loop_key then
        flush()
        loop_line, loop_name, loop_key, calls = line, name, key, 0
        item_words = type(name) == "string" and (type(key) == "string" or type(key) == "number")
            and ITEM_WORDS[lower(name)]
    end
    calls = calls + 1
    if calls <= SEPARATE_CALLS then return false end
    if count - 2 ~= item_words or not is_small(first) or joined_count >= JOINED_WORDS_MAX
        -- ZADD would take a first word that is no number for an option.
        or item_words == 2 and not (is_small(second) and (tonumber(first) or lower(name) == "hset")) then
        return false
    end
    joined[joined_count + 1], joined[joined_count + 2], joined_count = first, second, joined_count + item_words
    return true
end

-- As in Redis, a script cannot change Redis's libraries. It gets an empty table in front of each.

local READONLY, contents = "Attempt to modify a readonly table", {}
local function refuse() error(READONLY, 2) end
local function readonly(content)
    local front = setmetatable({}, {__index = content, __newindex = refuse, __metatable = false})
    contents[front] = content
    return front
end

-- The script's globals. Left out: `loadstring` and `load`, which accept bytecode and can free a chunk's name while it
-- is in use (CVE-2025-49844), and `newproxy` and `collectgarbage`, which run code in the collector (CVE-2024-46981).
local globals = {
    unpack = checked_unpack,
    setmetatable = function(list, metatable)
        if contents[list] then error(READONLY, 0) end
        if type(list) == "table" then return setmetatable(list, metatable) end
        error("bad argument #1 to 'setmetatable' (table expected, got " .. type(list) .. ")", 2)
    end,
    pairs = function(list)
        if type(list) == "table" then return next, contents[list] or list, nil end
        error("bad argument #1 to 'pairs' (table expected, got " .. type(list) .. ")", 2)
    end,
    pcall = function(...)
        open_pcalls = open_pcalls + 1
        return caught(pcall(...))
    end,
    xpcall = function(call, handle)
        open_pcalls = open_pcalls + 1
        return caught(xpcall(call, function(e) return stopped or handle(e) end))
    end,
    redis = {
        pcall = function(...) return ask(0, ...) end,
        call = function(...)
            local line = deferrable_line()
            if line > 0 and join(line, select("#", ...), ...) then return end
            local reply = ask(line, ...)
            if type(reply) == "table" and reply.err then error(reply) end
            return reply
        end,
        error_reply = function(text)
            text = gsub(text, "^%-", "")
            return {err = find(text, " ", 1, true) and text or "ERR " .. text}
        end,
        status_reply = function(text) return {ok = text} end,
        sha1hex = hosted("redis", "sha1hex"),
        setresp = hosted("redis", "setresp"),
        replicate_commands = function() return true end,
        set_repl = function() end,
        log = function() end,
        LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
        REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
    },
}
for _, name in ipairs{"assert", "error", "getmetatable", "ipairs", "math", "next", "rawequal", "rawget",
    "rawset", "select", "string", "table", "tonumber", "tostring", "type", "_VERSION"} do
    globals[name] = _G[name]
end
globals._G, contents[globals] = globals, globals

-- Redis's libraries are loaded at their first use.
local unchanged = {string = {}, table = {concat = table.concat}}
unchanged.math = {floor = math.floor, huge = math.huge, min = math.min}
for name, call in next, string do unchanged.string[name] = call end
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
    rawset(globals, name, readonly(found))
    return globals[name]
end

-- The run.

local line = 0
local function note_line(problem)
    for level = 2, 20 do
        local frame = getinfo(level, "Sl")
        if frame and frame.source == chunk then
            line = frame.currentline < -1 and -1 - frame.currentline or frame.currentline
            break
        end
    end
    return problem
end

return function(bytecode, is_padded, lines, keys, argv, version, version_number, registration, function_name)
    unused_lines = lines
    globals.redis.REDIS_VERSION, globals.redis.REDIS_VERSION_NUM = version, version_number
    globals.redis = readonly(globals.redis)
    globals.server = globals.redis  -- Its name in Valkey.
    if not registration then globals.KEYS, globals.ARGV = keys, argv end
    setmetatable(globals, {__index = library, __newindex = refuse, __metatable = readonly({})})
    -- The script's environment stays empty, so that an assignment to an existing global is refused too.
    local scope = {__index = globals, __newindex = refuse}
    local script = setfenv(load(bytecode), setmetatable({}, scope))
    if is_padded then script = script(pad) end
    if registration then
        chunk, script = "@user_function", load(registration)(script, scope, function_name, keys, argv)
    end
    local ok, result = xpcall(script, note_line)
    if not stopped then flush() end
    if ok then return true, result, 0 end
    if type(result) == "table" and type(rawget(result, "err")) == "string" then return false, result.err, line end
    local is_text = type(result) == "string" or type(result) == "number"
    return false, "ERR " .. (is_text and result or "the script failed with a " .. type(result)), line
end
"""
