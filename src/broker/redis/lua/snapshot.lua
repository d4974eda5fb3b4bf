-- Snapshots.
-- One run at a time copies a backlog into a snapshot. It holds the lock `T:sl:ID`, a hash from the run's ID to the number of
-- entries that it has added. Once the snapshot is complete, the topic's field `c:ID` has that number, and no run starts.

local on_key = require('arguments').on_key
local FORMAT = require('common').FORMAT
local INFINITE = require('common').INFINITE
local on_error = require('common').on_error
local text_of = require('common').text_of
local key_for = require('keys')
local payloads = require('payloads')
local permits = require('permits')
local CLOSED = require('topic').CLOSED
local read_topic = require('topic').read_topic
local write_topic = require('topic').write_topic

local max = math.max
local min = math.min

local functions = {}

-- snapshot.rs renews the lock several times within this period.
local LOCK_MS = 10000
local REMOVED_PER_CALL = 500
local COPIED_PER_CALL = 500

local function write_lock(topic, snapshot, run, added)
    redis.call('HSET', key_for.snapshot_lock(topic, snapshot), run, text_of(added))
    redis.call('PEXPIRE', key_for.snapshot_lock(topic, snapshot), text_of(LOCK_MS))
end

-- Returns the number of entries that the run has added. Raises an error if it has lost the lock.
local function check_lock(topic, snapshot, run)
    return tonumber(redis.call('HGET', key_for.snapshot_lock(topic, snapshot), run)) or error({ err = 'LLSTALE lock' })
end

-- Returns a `Progress`.
local function remove_copies(topic, snapshot)
    local index = key_for.snapshot(topic, snapshot)
    local rows = redis.call('XRANGE', index, '-', '+', 'COUNT', text_of(REMOVED_PER_CALL))
    payloads.remove_rows(payloads.of_topic(topic, snapshot), index, rows)
    if #rows == REMOVED_PER_CALL then return { true } end

    redis.call('UNLINK', index)
    return { false }
end

functions.landline_open_snapshot = on_key({ 'snapshot', 'run', 'permit' }, function(topic, request)
    permits.redeem(topic, request.snapshot, request.permit)
    if redis.call('HEXISTS', topic, 'c:' .. request.snapshot) == 1 then return { 'complete' } end
    if redis.call('EXISTS', key_for.snapshot_lock(topic, request.snapshot)) == 1 then return { 'held_by_other' } end

    local t, err = read_topic(topic, request.header)
    if not t then
        if redis.call('EXISTS', topic) == 1 then return err end
        -- The topic has been deleted, so all messages precede the snapshot.
        t = { key = topic, last_id = INFINITE, last_ms = 0, version = 1, closed = true, retention = 0, snapshots = 0,
            next_seq = 1, since = 0 }
        redis.call('HSET', topic, 'v', FORMAT)
    end

    write_lock(topic, request.snapshot, request.run, 0)
    t.snapshots = t.snapshots + redis.call('HSETNX', key_for.snapshots(topic), request.snapshot, text_of(t.last_id))
    write_topic(t)
    return { 'acquired', redis.call('HGET', key_for.snapshots(topic), request.snapshot) }
end)

functions.landline_clear_snapshot = on_key({ 'snapshot', 'run' }, function(topic, request)
    check_lock(topic, request.snapshot, request.run)
    return remove_copies(topic, request.snapshot)
end)

functions.landline_add_to_snapshot = on_key({ 'snapshot', 'run', 'queue', 'entries:list' }, function(topic, request)
    on_error.undo = function()
        for _, text in ipairs(request.entries) do payloads.discard(topic, payloads.entry_of(text).payload) end
    end
    local before = check_lock(topic, request.snapshot, request.run)

    local snapshot = payloads.of_topic(topic, request.snapshot)
    local queue = { key = request.queue, topic = topic }
    local added = 0
    for _, text in ipairs(request.entries) do
        local e = payloads.entry_of(text)
        if not payloads.is_shared(e) or payloads.refer(snapshot, e, queue) or payloads.is_held(snapshot, e) then
            redis.call('XADD', key_for.snapshot(topic, request.snapshot), '*', 'd', text)
            added = added + 1
        elseif payloads.is_held(queue, e) then
            -- Only a queue whose index is no longer held can have allowed a compaction.
            error({ err = 'LLSTALE hold' })
        end
    end

    write_lock(topic, request.snapshot, request.run, before + added)
    return { added }
end)

-- A failover may have lost entries.
functions.landline_seal_snapshot = on_key({ 'snapshot', 'run', 'entries' }, function(topic, request)
    local present = min(check_lock(topic, request.snapshot, request.run), redis.call('XLEN', key_for.snapshot(topic,
        request.snapshot)))
    if present < tonumber(request.entries) then return redis.error_reply('LLSTALE copies') end

    redis.call('HSET', topic, 'c:' .. request.snapshot, request.entries)
    redis.call('DEL', key_for.snapshot_lock(topic, request.snapshot))
end)

-- Adds an entry of the log to a snapshot's index, unless that has been done.
local function copy_from_log(topic, snapshot, text)
    local e = payloads.entry_of(text)
    local log = payloads.of_topic(topic)
    if payloads.is_shared(e) then
        if not payloads.refer(payloads.of_topic(topic, snapshot), e, log) then return end
    else
        local digest = string.sub(redis.sha1hex(snapshot .. e.payload), 1, 16)
        local id = string.gsub(digest, '..', function(pair) return string.char(tonumber(pair, 16)) end)
        if redis.call('COPY', payloads.key(log, e), key_for.payload(topic, id)) == 0 then return end
        text = id .. string.sub(text, 9)
    end
    redis.call('XADD', key_for.snapshot(topic, snapshot), '*', 'd', text)
end

-- Publishes across slots can overtake each other in the log, so the search ends only at a whole page of earlier messages.
functions.landline_close_snapshot = on_key({ 'snapshot', 'before:optional' }, function(topic, request)
    local boundary = tonumber(redis.call('HGET', key_for.snapshots(topic), request.snapshot))
    if not boundary or boundary == CLOSED then return { false } end

    local from = request.before and '(' .. request.before or '+'
    local rows = redis.call('XREVRANGE', key_for.index(topic), from, '-', 'COUNT', text_of(COPIED_PER_CALL))
    local has_later = false
    for _, row in ipairs(rows) do
        local _, _, _, _, first_id = struct.unpack('<c8I2I4I8I8', row[2][2])
        if first_id > boundary then
            copy_from_log(topic, request.snapshot, row[2][2])
            has_later = true
        end
    end
    if has_later and #rows == COPIED_PER_CALL then return { rows[#rows][1] } end

    redis.call('HSET', key_for.snapshots(topic), request.snapshot, text_of(CLOSED))
    return { false }
end)

-- The snapshot is unlisted before any copy is removed, so that a seek can tell whether it has read all of them.
functions.landline_drop_snapshot = on_key({ 'snapshot' }, function(topic, request)
    permits.revoke_all(topic, request.snapshot)
    redis.call('DEL', key_for.snapshot_lock(topic, request.snapshot))

    local t = read_topic(topic, request.header)
    if t and redis.call('HDEL', key_for.snapshots(topic), request.snapshot) == 1 then
        redis.call('HDEL', topic, 'c:' .. request.snapshot)
        t.snapshots = max(t.snapshots - 1, 0)
        write_topic(t)
    elseif redis.call('EXISTS', topic) == 0 then
        redis.call('HDEL', key_for.snapshots(topic), request.snapshot)
    end

    return remove_copies(topic, request.snapshot)
end)

return { functions = functions }
