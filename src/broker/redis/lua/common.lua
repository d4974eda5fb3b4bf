-- Constants and helpers that most modules use.

local byte = string.byte
local floor = math.floor
local format = string.format
local max = math.max
local min = math.min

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

-- The two hexadecimal digits of a byte.
local HEX = {}
for value = 0, 255 do HEX[value] = string.format('%02x', value) end

-- A call can set `undo` to a function that runs if the call raises an error.
local on_error = {}

local function unsupported(key, found)
    return redis.error_reply('LLFORMAT ' .. key .. ' ' .. found)
end

local function bulk(command, key, list)
    for at = 1, #list, 1000 do redis.call(command, key, unpack(list, at, min(at + 999, #list))) end
end

-- Of 4 or 8 bytes. A publish asks for the same ID once for each queue, so the last result is kept.
local last_text, last_hex
local function hex(text)
    if text == last_text then return last_hex end

    local a, b, c, d, e, f, g, h = byte(text, 1, 8)
    if not e then return HEX[a] .. HEX[b] .. HEX[c] .. HEX[d] end

    last_hex = HEX[a] .. HEX[b] .. HEX[c] .. HEX[d] .. HEX[e] .. HEX[f] .. HEX[g] .. HEX[h]
    last_text = text
    return last_hex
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
    text_of = text_of,
    unsupported = unsupported,
}
