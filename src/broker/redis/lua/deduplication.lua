-- A topic's keys for duplicate detection. publishing/deduplication.rs describes the protocol.
--
--   T:dk  hash        key -> message ID and expiry
--   T:dx  sorted set  by expiry: a publish's first ID, big-endian so that it breaks ties, and then its keys

local INFINITE = require('common').INFINITE
local bulk = require('common').bulk
local text_of = require('common').text_of
local key_for = require('keys')

local max = math.max
local min = math.min
local sub = string.sub

local KEY_SIZE, RECORD = 16, '<I8I8'
-- Keys that one call removes beyond those it adds: about 2 ms of server time.
local REMOVED_PER_CALL = 2000
-- Nodes remove expired keys in steps. Redis itself does so this much later, in case no node is left.
local BACKSTOP_MS = 3600000

-- Up to 1,000 keys of a string.
local function split_keys(text, at, count)
    local keys = { struct.unpack(string.rep('c16', count), text, at) }
    keys[count + 1] = nil
    return keys
end

-- What a publish sends: window, limit, the number of keys, the keys, and the index of each key's message unless every
-- message has one.
local function read(text)
    local window, limit, count, at = struct.unpack('<I8I8I4', text)
    local stop = at + count * KEY_SIZE
    local d = { window = window, limit = limit, count = count, text = sub(text, at, stop - 1),
        indexes = stop <= #text and sub(text, stop), slices = {} }
    for from = 0, count - 1, 1000 do
        d.slices[#d.slices + 1] = split_keys(d.text, from * KEY_SIZE + 1, min(1000, count - from))
    end
    return d
end

-- The message of the key at a position; both count from 0.
local function index_of(d, position)
    return d.indexes and (struct.unpack('<I2', d.indexes, position * 2 + 1)) or position
end

-- Returns the response for a publish that has duplicates, and the newest of their message IDs.
local function find(t, d)
    local duplicates, newest = {}, 0
    for slice, keys in ipairs(d.slices) do
        local records = redis.call('HMGET', key_for.deduplication_records(t.key), unpack(keys))
        for at = 1, #keys do
            if records[at] then
                local id, expiry = struct.unpack(RECORD, records[at])
                if expiry > t.now then
                    duplicates[#duplicates + 1] = index_of(d, (slice - 1) * 1000 + at - 1)
                    duplicates[#duplicates + 1] = id
                    newest = max(newest, id)
                else
                    d.reuses = true
                end
            end
        end
    end
    if #duplicates > 0 then return { 'duplicates', t.now, duplicates }, newest end
end

-- Removes the keys that expire first: all of a publish if they have expired, and otherwise at most `most`. Returns how many it
-- has looked at, and their expiry.
local function remove_oldest(t, most)
    local name, records = key_for.deduplication_expiries(t.key), key_for.deduplication_records(t.key)
    local first = redis.call('ZRANGE', name, '0', '0', 'WITHSCORES')
    if not first[1] then return 0, INFINITE end
    local entry, expiry = first[1], tonumber(first[2])
    local size = (#entry - 8) / KEY_SIZE
    local count = expiry <= t.now and size or min(size, most)
    if count == 0 then return 0, expiry end
    -- `dr` is when an expired key was last recorded again. The new record must stay.
    local verifies = expiry <= t.now and expiry <= tonumber(redis.call('HGET', t.key, 'dr') or 0)
    for from = 0, count - 1, 1000 do
        local keys = split_keys(entry, 9 + from * KEY_SIZE, min(1000, count - from))
        if verifies then
            local all = keys
            keys = {}
            for at, record in ipairs(redis.call('HMGET', records, unpack(all))) do
                if record and select(2, struct.unpack(RECORD, record)) == expiry then keys[#keys + 1] = all[at] end
            end
        end
        bulk('HDEL', records, keys)
    end
    redis.call('ZREMRANGEBYRANK', name, '0', '0')
    if count < size then redis.call('ZADD', name, first[2], sub(entry, 1, 8) .. sub(entry, 9 + count * KEY_SIZE)) end
    return count, expiry
end

local function keep_for(key, window)
    if redis.call('PTTL', key) < window + BACKSTOP_MS / 2 then redis.call('PEXPIRE', key, text_of(window + BACKSTOP_MS)) end
end

-- Records the keys of the publish that `t` describes. Returns how many unexpired keys the limit has displaced.
local function record(t, d)
    if d.count == 0 then return 0 end
    local records, id, expiry, pack = key_for.deduplication_records(t.key), t.id, t.ms + d.window, struct.pack
    for slice, keys in ipairs(d.slices) do
        local fields, before = {}, (slice - 1) * 1000 - 1
        for at = 1, #keys do
            fields[2 * at - 1] = keys[at]
            fields[2 * at] = pack(RECORD, id + (d.indexes and index_of(d, before + at) or before + at), expiry)
        end
        redis.call('HSET', records, unpack(fields))
    end
    redis.call('ZADD', key_for.deduplication_expiries(t.key), text_of(expiry), pack('>I8', id) .. d.text)
    if d.reuses then redis.call('HSET', t.key, 'dr', text_of(t.now)) end
    keep_for(records, d.window)
    keep_for(key_for.deduplication_expiries(t.key), d.window)
    local forgotten, left = 0, d.count + REMOVED_PER_CALL
    while left > 0 do
        local excess = redis.call('HLEN', records) - d.limit
        if excess <= 0 then break end
        local count, oldest = remove_oldest(t, excess)
        if count == 0 then break end
        if oldest > t.now then forgotten = forgotten + count end
        left = left - count
    end
    return forgotten
end

-- Removes some expired keys. Returns when the next one expires, or nil if there are none.
local function trim(t)
    local left = REMOVED_PER_CALL
    while left > 0 do
        local count, expiry = remove_oldest(t, 0)
        if count == 0 then return expiry < INFINITE and expiry or nil end
        -- A publish costs about as much as ten keys.
        left = left - count - 10
    end
    return t.now
end

local function remove_all(t)
    redis.call('UNLINK', key_for.deduplication_records(t.key), key_for.deduplication_expiries(t.key))
end

return {
    find = find,
    read = read,
    record = record,
    remove_all = remove_all,
    trim = trim,
}
