-- Creates, updates and deletes topics and queues.

local on_key = require('arguments').on_key
local on_queue = require('arguments').on_queue
local INFINITE = require('common').INFINITE
local WITH_SHARING = require('common').WITH_SHARING
local bulk = require('common').bulk
local clock = require('common').clock
local text_of = require('common').text_of
local unsupported = require('common').unsupported
local deduplication = require('deduplication')
local deferring = require('defer')
local key_for = require('keys')
local respond = require('notify').respond
local tell = require('notify').tell
local payloads = require('payloads')
local permits = require('permits')
local end_pin = require('pins').end_pin
local remove_unindexed = require('pins').remove_unindexed
local fresh_queue = require('queue').fresh_queue
local open_at = require('queue').open_at
local write_config = require('queue').write_config
local drop_deliveries = require('seek').drop_deliveries
local advance = require('time').advance
local CLOSED = require('topic').CLOSED
local read_topic = require('topic').read_topic
local trim_log = require('topic').trim_log
local write_topic = require('topic').write_topic
local unfinished = require('unfinished')
local end_attempt_limit = require('updates').end_attempt_limit
local set_retain_acked = require('updates').set_retain_acked

local max = math.max
local sub = string.sub

local functions = {}

-- The last ID of a deleted topic may be gone, but the counter follows the clock. A snapshot that was taken without the topic has
-- no boundary yet.
local function reopen(t, route)
    t.closed = false
    t.version = t.version + 1
    t.last_id = max(t.last_id < INFINITE and t.last_id or 0, t.now * 1000)
    bulk('HSET', key_for.route(t.key), route)

    local boundaries = redis.call('HGETALL', key_for.snapshots(t.key))
    for at = 1, #boundaries, 2 do
        local boundary = tonumber(boundaries[at + 1])
        if boundary > t.last_id and boundary ~= CLOSED then
            redis.call('HSET', key_for.snapshots(t.key), boundaries[at], text_of(t.last_id))
        end
    end
end

functions.landline_open_topic = on_key({
    'retention_ms:number',
    'format',
    'permit',
    'reopens:boolean',
    'lost_route:list',
}, function(topic, request)
    permits.redeem(topic, '', request.permit)

    local set_ms = struct.unpack('<i8', request.header)
    local t, err = read_topic(topic, request.header)
    if not t then
        if redis.call('EXISTS', topic) == 1 then return err end
        local now = clock(set_ms)
        -- No version of one that was lost.
        t = { key = topic, last_id = 0, last_ms = now, version = now, closed = request.reopens, retention = 0, snapshots = 0,
            next_seq = 1, since = 0, now = now }
        redis.call('HSET', topic, 'v', request.format)
        bulk('HSET', key_for.route(topic), request.lost_route)
    end
    if t.closed and request.reopens then reopen(t, request.lost_route) end
    if t.closed then return redis.error_reply('LLGONE the topic is closed') end

    if t.retention == 0 then t.since = clock(set_ms, t.last_ms) end
    t.retention = request.retention_ms
    write_topic(t)
end)

functions.landline_close_topic = on_key({}, function(topic, request)
    permits.revoke_all(topic, '')
    local t = read_topic(topic, request.header)
    if not t or t.closed then return end

    t.closed = true
    t.version = t.version + 1
    t.retention = 0
    write_topic(t)

    redis.call('DEL', key_for.route(t.key))
    deduplication.remove_all(t)
    unfinished.remove_all(t)
    for _, field in ipairs(redis.call('HKEYS', t.key)) do
        if sub(field, 1, 2) == 'w:' then redis.call('HDEL', t.key, field) end
    end
end)

functions.landline_attach = on_key({ 'name', 'queue', 'permit' }, function(topic, request)
    permits.redeem(topic, request.name, request.permit)
    local t, err = read_topic(topic, request.header)
    if not t then return err end
    if t.closed then return redis.error_reply('LLGONE the topic is closed') end
    if redis.call('HGET', key_for.route(topic), request.name) == request.queue then return end

    redis.call('HSET', key_for.route(topic), request.name, request.queue)
    t.version = t.version + 1
    write_topic(t)
end)

functions.landline_remove_from_route = on_key({ 'name', 'queue' }, function(topic, request)
    permits.revoke_all(topic, request.name)
    local t = read_topic(topic, request.header)
    if not t or redis.call('HGET', key_for.route(topic), request.name) ~= request.queue then return end

    redis.call('HDEL', key_for.route(topic), request.name)
    t.version = t.version + 1
    write_topic(t)
end)

-- Each hold renews the expiry of the hash, so it also removes the holds that failed nodes have left there.
functions.landline_hold_route = on_key({ 'holder', 'duration_ms:number' }, function(topic, request)
    local holds = key_for.route_holds(topic)
    local now = clock((struct.unpack('<i8', request.header)))
    local deadlines = redis.call('HGETALL', holds)
    for at = 1, #deadlines, 2 do
        if tonumber(deadlines[at + 1]) <= now then redis.call('HDEL', holds, deadlines[at]) end
    end

    redis.call('HSET', holds, request.holder, text_of(now + request.duration_ms))
    redis.call('PEXPIRE', holds, text_of(request.duration_ms))
end)

functions.landline_route = on_key({ 'with_subscriptions:boolean' }, function(topic, request)
    local t, err = read_topic(topic, request.header)
    if not t then return err end
    if t.closed then return redis.error_reply('LLGONE the topic is closed') end
    return { t.version, request.with_subscriptions and redis.call('HGETALL', key_for.route(t.key)) or {} }
end)

functions.landline_open_queue = on_key({
    'ordered:boolean',
    'exactly_once:boolean',
    'min_backoff_ms:number',
    'max_backoff_ms:number',
    'max_attempts:number',
    'retention_ms:number',
    'retain_acked:boolean',
    'topic',
    'name',
    'format',
    'permit',
}, function(queue, request)
    permits.redeem(queue, '', request.permit)

    local set_ms, node = struct.unpack('<i8c4', request.header)
    local q, err = open_at(queue, request.header)
    local had_retry_policy = q and q.retry_min ~= INFINITE
    local had_attempt_limit = q and q.max_attempts > 0
    if not q then
        if redis.call('EXISTS', queue) == 1 then return err end
        local now = clock(set_ms)
        q = fresh_queue(queue, request.topic, node)
        q.now, q.last, q.lease, q.used = now, now, now * 1000, now
        -- What was leased from one that was lost is not here.
        q.barrier = q.lease + 1
        redis.call('HSET', queue, 'v', request.format, 't', request.topic, 'n', request.name)
    end

    q.ordered = request.ordered
    q.once = request.exactly_once
    q.retry_min = request.min_backoff_ms
    q.retry_max = request.max_backoff_ms
    q.max_attempts = request.max_attempts
    q.retention = request.retention_ms
    set_retain_acked(q, request.retain_acked)
    write_config(q)

    if had_retry_policy and q.retry_min == INFINITE then deferring.end_all(q) end
    q.used = q.now
    advance(q)
    q.due = q.now -- retention may be shorter now

    if had_attempt_limit and q.max_attempts == 0 then end_attempt_limit(q) end
    return respond(q, false, q.detached)
end)

functions.landline_detach_queue = on_key({}, function(queue, request)
    permits.revoke_all(queue, '')
    local q, err = open_at(queue, request.header)
    if not q then return err end
    if not q.detached then
        advance(q)
        drop_deliveries(q)
        q.detached = true
        q.unacked, q.bytes, q.cur, q.skip = 0, 0, q.next_seq, 0
        q.retained_from, q.barrier = q.next_seq, q.lease + 1
        q.retain = false
        write_config(q)
        redis.call('UNLINK', key_for.last_puts(q.key))
        q.due = q.now
        for _, node in ipairs(redis.call('ZRANGE', key_for.waiting_nodes(q.key), '0', '-1')) do
            tell(node, struct.pack('<c1I4I2', 'W', 65535, #q.key) .. q.key)
        end
        redis.call('DEL', key_for.waiting_nodes(q.key))
        q.waiting = 0
    end
    return respond(q, false)
end)

-- Nodes may defer by the previous record until the queue is renewed, so that is when deferrals end.
functions.landline_request_wake = on_queue({ 'record_version:number' }, function(q, request)
    redis.call('HSET', q.key, 'dr', text_of(max(request.record_version, deferring.read(q, 'dr'))))
end)

functions.landline_renew_queue = on_queue({ 'version:number' }, function(q, request)
    q.version = max(q.version, request.version)
    write_config(q)
    if q.version >= (tonumber(redis.call('HGET', q.key, 'dr')) or INFINITE) then
        redis.call('HDEL', q.key, 'dr')
        if deferring.read(q, 'du') + deferring.read(q, 'dk') > 0 then deferring.end_all(q) end
    end
    return respond(q, false)
end)

functions.landline_renew_topic = on_key({}, function(topic, request)
    local t, err = read_topic(topic, request.header)
    if not t then return err end
    t.version = t.version + 1
    write_topic(t)
end)

functions.landline_enable_sharing = on_key({ 'format:optional' }, function(key, request)
    local stored = redis.call('HGET', key, 'v')
    if stored and not WITH_SHARING[stored] then return unsupported(key, stored) end

    local format = request.format or WITH_SHARING[stored]
    if format then redis.call('HSET', key, 'v', format) end
end)

functions.landline_purge = on_key({}, function(queue)
    for _, holder in ipairs(redis.call('ZRANGE', key_for.holders(queue), '0', '-1')) do end_pin(queue, holder) end

    local rows = redis.call('XRANGE', key_for.index(queue), '-', '+', 'COUNT', '500')
    payloads.remove_rows(payloads.of_queue(queue), key_for.index(queue), rows)
    if #rows == 500 or remove_unindexed(queue) then return { true } end

    redis.call('UNLINK', queue, key_for.index(queue), key_for.gone(queue), key_for.set_aside(queue), key_for.waiting_nodes(queue),
        key_for.last_puts(queue), key_for.holders(queue), key_for.late_publishes(queue),
        key_for.unfinished_puts(queue), key_for.clients(queue))
    return { false }
end)

functions.landline_trim = on_key({}, function(topic, request)
    local t = read_topic(topic, request.header)
    if not t then return { false } end
    if trim_log(t, 500) then return { true } end

    if t.closed and t.snapshots == 0 then redis.call('UNLINK', t.key, key_for.index(t.key), key_for.snapshots(t.key)) end
    local expiry = deduplication.trim(t)
    return { expiry == t.now, expiry or false }
end)

return { functions = functions }
