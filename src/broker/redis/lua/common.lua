-- Constants and helpers that most modules use.

local floor = math.floor
local format = string.format
local max = math.max

-- format.rs describes the formats.
local FORMAT, COLOCATED_FORMAT = '1', '2'
-- What each supported format becomes in a store that shares payloads.
local WITH_SHARING = { ['1'] = '3', ['2'] = '4', ['3'] = '3', ['4'] = '4' }
local INFINITE = 9007199254740991
-- An acknowledgement of a redelivered message is remembered this long, because clients repeat one for up to 10 minutes.
local SETTLED_MS = 600000
-- Messages one woken session is expected to take.
local MESSAGES_PER_WAKE = 100
-- Due messages that one call handles: about 1 ms of server time.
local DUE_PER_CALL = 200
-- A call does not list more chunks than this. Each deferred message can be a chunk of its own.
local MANY_CHUNKS = 1000
-- Moved deadlines are rounded up to this, so that extensions of one lease fall together again.
local SPAN_MS = 50
-- Lease and sequence numbers left out after data loss, more than were given since the last write that survived.
local LEASE_GAP = 1048576

local ZERO = string.rep('\0', 8)
local NONE = string.rep('\255', 8)

-- A call can set `undo` to a function that runs if the call raises an error.
local on_error = {}

local function unsupported(key, found)
    return redis.error_reply('LLFORMAT ' .. key .. ' ' .. found)
end

-- Lua can pass only so many arguments.
local function bulk(command, key, list)
    local from, count = 1, #list
    while count - from >= 1000 do
        redis.call(command, key, unpack(list, from, from + 999))
        from = from + 1000
    end
    if count > 0 then redis.call(command, key, unpack(list, from, count)) end
end

-- Appends one or two values to a list, and returns the list. Without a list it makes one, which is cheaper than growing an empty
-- one.
local function push(list, first, second)
    if not list then return { first, second } end

    local size = #list
    list[size + 1] = first
    if second then list[size + 2] = second end
    return list
end

-- Of an ID of 4 or 8 bytes. A call asks for the same few again and again, so the last result of each size is kept.
local last_ids, last_results = {}, {}
local function hex(id)
    local size = #id
    if last_ids[size] ~= id then
        local high, low = struct.unpack(size == 4 and '>I4' or '>I4I4', id)
        last_ids[size], last_results[size] = id, format(size == 4 and '%08x' or '%08x%08x', high, low)
    end
    return last_results[size]
end

-- Every number must pass through this on its way into a command, which tests/instrument.lua enforces. Redis 7.2.4 would write
-- 100000000 as 1e+8, and Lua's own conversion does the same from 10^14.
local function text_of(number)
    return format('%d', number)
end

-- The time. `set` is 0, or a test's own time.
local function clock(set, last)
    if set > 0 then return max(set, last or 0) end
    local time = redis.call('TIME')
    return max(time[1] * 1000 + floor(time[2] / 1000), last or 0)
end

return {
    COLOCATED_FORMAT = COLOCATED_FORMAT,
    DUE_PER_CALL = DUE_PER_CALL,
    FORMAT = FORMAT,
    INFINITE = INFINITE,
    LEASE_GAP = LEASE_GAP,
    MANY_CHUNKS = MANY_CHUNKS,
    MESSAGES_PER_WAKE = MESSAGES_PER_WAKE,
    NONE = NONE,
    SETTLED_MS = SETTLED_MS,
    SPAN_MS = SPAN_MS,
    WITH_SHARING = WITH_SHARING,
    ZERO = ZERO,
    bulk = bulk,
    clock = clock,
    hex = hex,
    on_error = on_error,
    push = push,
    text_of = text_of,
    unsupported = unsupported,
}
