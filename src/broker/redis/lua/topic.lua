-- A topic's stored state and its log.

local on_key = require('arguments').on_key
local FORMAT = require('common').FORMAT
local INFINITE = require('common').INFINITE
local WITH_SHARING = require('common').WITH_SHARING
local clock = require('common').clock
local text_of = require('common').text_of
local unsupported = require('common').unsupported
local key_for = require('keys')
local payloads = require('payloads')

local functions = {}

local TOPIC = '<I8I8I8I1I8I4I8I8'
-- The log entries and snapshots that a publish examines.
local EXAMINED_PER_PUBLISH = 20
-- The boundary of a snapshot that holds no later messages.
local CLOSED = INFINITE - 1

-- `since` is the time since when the topic retains messages. With `publisher`, that node's last publish is read too.
local function read_topic(key, header, publisher)
    local set_ms, node = struct.unpack('<i8c4', header)
    local stored = redis.call('HMGET', key, 'v', 's', publisher and 'w:' .. publisher or 'v')
    local shares = stored[1] == WITH_SHARING[FORMAT]
    if stored[1] and stored[1] ~= FORMAT and not shares then return nil, unsupported(key, stored[1]) end
    if not stored[2] then return nil, redis.error_reply('LLGONE no such topic') end
    local last_id, last_ms, version, closed, retention, snapshots, next_seq, since = struct.unpack(TOPIC, stored[2])
    return { key = key, node = node, last_id = last_id, last_ms = last_ms, version = version, closed = closed == 1,
        retention = retention, snapshots = snapshots, next_seq = next_seq, since = since, now = clock(set_ms, last_ms), id = 0,
        ms = 0, shares = shares, logged = false, last_publish = stored[3] }
end

local function write_topic(t, ...)
    redis.call('HSET', t.key, 's', struct.pack(TOPIC, t.last_id, t.last_ms, t.version, t.closed and 1 or 0, t.retention,
        t.snapshots,
        t.next_seq, t.since), ...)
end

-- Snapshots need the log's messages above this ID. They have their own entries for earlier ones.
local function oldest_boundary(t)
    if t.snapshots == 0 then return INFINITE end

    local oldest
    for _, boundary in ipairs(redis.call('HVALS', key_for.snapshots(t.key))) do
        oldest = math.min(oldest or INFINITE, tonumber(boundary))
    end
    return oldest or 0
end

-- Whether a snapshot needs the messages that are published now. Closed ones are rare, so one sample usually decides.
local function has_open_snapshot(t)
    if t.snapshots == 0 then return false end

    local snapshots = key_for.snapshots(t.key)
    local closed = text_of(CLOSED)
    if redis.call('HRANDFIELD', snapshots, '1', 'WITHVALUES')[2] ~= closed then return true end

    for _, boundary in ipairs(redis.call('HVALS', snapshots)) do
        if boundary ~= closed then return true end
    end
    return false
end

-- Forgets up to `count` old chunks of the topic's log; answers whether there may be more.
local function trim_log(t, count)
    local boundary = oldest_boundary(t)
    local name = key_for.index(t.key)
    local rows = redis.call('XRANGE', name, '-', '+', 'COUNT', text_of(count))
    for _, row in ipairs(rows) do
        local _, _, _, ms, first_id = struct.unpack('<c8I2I4I8I8', row[2][2])
        if first_id > boundary or (t.retention > 0 and ms + t.retention > t.now) then return false end
        payloads.remove_rows(payloads.of_topic(t.key), name, { row })
    end
    return #rows == count
end

-- A chunk as an entry of the topic's log or of a snapshot.
local function describe(e)
    return struct.pack('<c8I2I4I8I8I1I2', e.payload, e.n, e.bytes, e.ms, e.id, e.flags, #e.keys) .. e.keys
end

-- Keeps a chunk in the topic's own log. `left_out` names the messages that queues filtered.
local function log_chunk(t, e, left_out)
    redis.call('XADD', key_for.index(t.key), text_of(t.next_seq) .. '-0', 'd', describe(e) .. left_out)
    t.next_seq = t.next_seq + e.n

    -- Without retention, only the deletion of a snapshot frees entries. `landline_trim` removes whatever is skipped here.
    local max_snapshots = t.retention > 0 and EXAMINED_PER_PUBLISH or 0
    if t.snapshots <= max_snapshots then trim_log(t, EXAMINED_PER_PUBLISH) end
end

functions.landline_topic_info = on_key({ 'snapshot' }, function(topic, request)
    local t = read_topic(topic, request.header)
    if not t then return { 0, 0, false, 0 } end

    local boundary = redis.call('HGET', key_for.snapshots(topic), request.snapshot)
    local sealed_entries = redis.call('HGET', topic, 'c:' .. request.snapshot) or 0
    return { t.retention, t.since, boundary, sealed_entries }
end)

return {
    CLOSED = CLOSED,
    describe = describe,
    functions = functions,
    has_open_snapshot = has_open_snapshot,
    log_chunk = log_chunk,
    read_topic = read_topic,
    trim_log = trim_log,
    write_topic = write_topic,
}
