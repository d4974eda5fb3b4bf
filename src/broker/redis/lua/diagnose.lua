-- After a call has raised an error, looks for the key that holds something Landline did not write. Successful calls pay nothing.

local text_of = require('common').text_of
local key_for = require('keys')
local read_mask = require('masks').read_mask
local read_key = require('ordering').read_key
local CONFIG = require('queue').CONFIG
local QUEUE = require('queue').QUEUE
local current = require('queue').current
local read_chunk = require('queue').read_chunk
local read_entry = require('queue').read_entry
local read_retry = require('queue').read_retry

-- Entries examined per key, and from each end of a list, sorted set or stream.
local SAMPLE = 200

-- Each check takes a value and its field or stream ID. It returns false or raises an error if they are invalid.
local function any() return true end
local function sized(size) return function(value) return #value == size end end
local function numbered(read) return function(value, field) return tonumber(field) and read(value) end end
local function number(value) return tonumber(value) end
local function log_entry(value) return #value >= 33 end
local function index_entry(value, id) return read_entry({ id, { 'd', value } }) end
local function queue_field(value, field)
    return (field ~= 's' or #value == struct.size(QUEUE)) and (field ~= 'c' or #value == struct.size(CONFIG))
end
local place = sized(10)

local function itself(key) return key end

-- By key prefix: the name, type and check of each key.
local LAYOUTS = {
    sub = {
        { itself, 'hash', queue_field },
        { key_for.index, 'stream', index_entry },
        { key_for.chunks, 'hash', numbered(read_chunk) },
        { key_for.deadlines, 'zset', number },
        { key_for.retries, 'hash', numbered(read_retry) },
        { key_for.ready, 'list', place },
        { key_for.delayed, 'zset', place },
        { key_for.dead_letters, 'zset', place },
        { key_for.ordering_keys, 'hash', read_key },
        { key_for.free_keys, 'list', sized(8) },
        { key_for.blocked_keys, 'zset', sized(8) },
        { key_for.gone, 'hash', numbered(read_mask) },
        { key_for.set_aside, 'hash', numbered(read_mask) },
        { key_for.settled_leases, 'hash', numbered(number) },
        { key_for.settled_times, 'zset', number },
        { key_for.waiting_nodes, 'zset', sized(4) },
        { key_for.holders, 'zset', any },
        { key_for.late_publishes, 'hash', any },
        { key_for.last_puts, 'hash', any },
        { key_for.woken, 'zset', place },
        { key_for.unfinished_puts, 'zset', any },
        { key_for.clients, 'hash', function(value) return #value >= 8 and #value % 8 == 0 end },
    },
    topic = {
        { itself, 'hash', any },
        { key_for.route, 'hash', any },
        { key_for.index, 'stream', log_entry },
        { key_for.snapshots, 'hash', number },
        { key_for.deduplication_records, 'hash', sized(16) },
        { key_for.deduplication_expiries, 'zset', function(value) return #value % 16 == 8 end },
        { key_for.unfinished_ids, 'zset', number },
        { key_for.unfinished_publishes, 'hash', any },
    },
    catalog = {
        { itself, 'hash', any },
        { key_for.intents, 'hash', any },
        { key_for.cleanups, 'zset', any },
        { key_for.registry, 'hash', any },
        { key_for.opening_effects, 'hash', any },
    },
}

local function is_valid(key, kind, check)
    local found = redis.call('TYPE', key).ok
    if found ~= kind then return found == 'none' end
    if kind == 'hash' then
        local fields = redis.call('HSCAN', key, '0', 'COUNT', text_of(SAMPLE))[2]
        for at = 1, #fields, 2 do
            if not check(fields[at + 1], fields[at]) then return false end
        end
    elseif kind == 'stream' then
        for _, range in ipairs({ { 'XRANGE', '-', '+' }, { 'XREVRANGE', '+', '-' } }) do
            for _, row in ipairs(redis.call(range[1], key, range[2], range[3], 'COUNT', text_of(SAMPLE))) do
                if row[2][1] ~= 'd' or not check(row[2][2], row[1]) then return false end
            end
        end
    else
        for _, range in ipairs({ { '0', text_of(SAMPLE) }, { text_of(-SAMPLE), '-1' } }) do
            for _, value in ipairs(redis.call(kind == 'list' and 'LRANGE' or 'ZRANGE', key, unpack(range))) do
                if not check(value) then return false end
            end
        end
    end
    return true
end

local function find_invalid(base)
    for _, layout in ipairs(LAYOUTS[string.match(base, '^gcp%.(%a+)') or ''] or {}) do
        local ok, valid = pcall(is_valid, layout[1](base), layout[2], layout[3])
        if not (ok and valid) then return layout[1](base) end
    end
end

-- Errors that stored data can cause, unlike those about ACL permissions or the server's state.
local DATA_ERRORS = { '^@?user_%a+:%d', 'WRONGTYPE', 'XADD is equal or smaller', 'not an integer', 'must be strings or integers' }

local function is_data_error(message)
    for _, pattern in ipairs(DATA_ERRORS) do
        if string.find(message, pattern) then return true end
    end
    return false
end

-- Returns the error reply for a call on `keys` that raised `message`.
local function explain(keys, message)
    if not keys[1] or not is_data_error(message) then return message end
    -- A publish names many queues. Only the last one it opened and the next one can be the cause.
    local suspects = { keys[1], keys[2] }
    for at = 2, #keys do
        if keys[at] == current.key then suspects[3], suspects[4] = keys[at], keys[at + 1] end
    end
    for _, base in ipairs(suspects) do
        local key = find_invalid(base)
        if key then return 'LLCORRUPT Redis key ' .. key .. ' holds data that Landline did not write: ' .. message end
    end
    return 'LLCORRUPT cannot use Redis key ' .. keys[1] .. ' or a key with that prefix: ' .. message
end

return { explain = explain }
