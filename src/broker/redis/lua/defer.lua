-- Deferred messages.
-- A deferred message is in backoff without having failed: in `:dl`, or at the head of a blocked key's line. Three fields of the
-- queue's hash count them: `du` those without a key, `dk` the keys, and `dm` the messages in those keys' lines.

local NONE = require('common').NONE
local bulk = require('common').bulk
local text_of = require('common').text_of
local key_for = require('keys')
local bring_back = require('ordering').bring_back
local first_in_line = require('ordering').first_in_line
local get_key = require('ordering').get_key
local PLACE = require('queue').PLACE
local by = require('queue').by
local count_deferred = require('queue').count_deferred
local key_of = require('queue').key_of
local need_retry = require('queue').need_retry
local begin_scan = require('scans').begin_scan
local each = require('sets').each

local max = math.max
local min = math.min

local function defer_key(q, c, index, k, until_ms)
    bring_back(q, c, index, k, 0, 0)
    local retry = need_retry(q, c, index)
    retry.failures, retry.counted = 0, 0
    -- A message that is not the first is leased again in its turn.
    if first_in_line(q, k) ~= c + index then return end
    local key = get_key(q, k)
    key.blocked, key.deferred, key.offered = max(key.blocked, until_ms, 1), true, NONE
    redis.call('ZADD', key_for.blocked_keys(q.key), text_of(key.blocked), k)
end

-- `times` has the time of each message by its index. The messages have left their lease.
local function add(q, chunk, c, set, times)
    local scored = {}
    each(set, function(index)
        local k, until_ms = key_of(q, chunk, index), times[index]
        by(q, until_ms)
        if k then return defer_key(q, c, index, k, until_ms) end
        q.retries[c + index] = { failures = 0, counted = 0, place = 'D', aux = until_ms, chunk = c, nacked = 0, dirty = true }
        scored[#scored + 1] = text_of(until_ms)
        scored[#scored + 1] = struct.pack(PLACE, c, index)
    end)
    bulk('ZADD', key_for.delayed(q.key), scored)
    count_deferred(q, 'du', #scored / 2)
end

-- Makes every member of a sorted set of times due now.
local function make_due(q, name)
    local scored = {}
    for at, member in ipairs(redis.call('ZRANGE', name, '0', '-1')) do
        scored[2 * at - 1] = text_of(q.now)
        scored[2 * at] = member
    end
    bulk('ZADD', name, scored)
end

local function read(q, field)
    return (tonumber(redis.call('HGET', q.key, field)) or 0) + (q.counts[field] or 0)
end

-- Ends every deferral, and without a retry policy every backoff.
-- There can be millions of deferred messages, so later calls take them in parts: from `:dw`, or in `continue_waking`.
local function end_all(q)
    local delayed, woken = key_for.delayed(q.key), key_for.woken(q.key)
    if read(q, 'du') <= 0 then
        make_due(q, delayed)
    elseif redis.call('EXISTS', woken) == 1 then
        begin_scan(q, 'dt')
    elseif redis.call('EXISTS', delayed) == 1 then
        redis.call('RENAME', delayed, woken)
    end

    if read(q, 'dk') > 0 then begin_scan(q, 'dy') else make_due(q, key_for.blocked_keys(q.key)) end
    q.due = q.now
end

-- A counter, which is too high if an earlier release has served the queue meanwhile.
local function corrected(q, field, most)
    local found = read(q, field)
    local count = max(min(found, most), 0)
    if count ~= found then redis.call('HINCRBY', q.key, field, text_of(count - found)) end
    return count
end

-- Takes the sizes of `:dl` and `:kb`. Returns how many of their members are not deferred, and the messages that wait for their
-- time or behind one that does.
local function stats(q, delayed, blocked)
    if delayed + blocked == 0 then return 0, 0, 0 end
    local woken = redis.call('ZCARD', key_for.woken(q.key))
    local unkeyed_count = max(corrected(q, 'du', delayed + woken) - woken, 0)
    local keys = corrected(q, 'dk', blocked)
    local keyed_count = corrected(q, 'dm', keys > 0 and q.unacked or 0)
    -- A call wakes only some of the messages that are due.
    local overdue = unkeyed_count > 0 and min(redis.call('ZCOUNT', key_for.delayed(q.key), '-inf', text_of(q.now)),
        unkeyed_count) or 0
    return delayed - unkeyed_count, blocked - keys, unkeyed_count - overdue + keyed_count
end

return {
    add = add,
    end_all = end_all,
    read = read,
    stats = stats,
}
