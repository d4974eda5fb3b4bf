-- Changes of a queue's settings that concern each of its messages. The node continues their scans before it confirms the update.

local on_queue = require('arguments').on_queue
local put_back_dead = require('dead_letters').put_back_dead
local key_for = require('keys')
local add_mask = require('masks').add_mask
local gone_of = require('masks').gone_of
local unmasked = require('masks').unmasked
local respond = require('notify').respond
local respond_unchanged = require('notify').respond_unchanged
local write_back = require('notify').write_back
local add_pin = require('pins').add_pin
local DROPPING_LINES = require('queue').DROPPING_LINES
local by = require('queue').by
local get_chunk = require('queue').get_chunk
local live_retry = require('queue').live_retry
local read_entry = require('queue').read_entry
local read_retry = require('queue').read_retry
local write_config = require('queue').write_config
local begin_scan = require('scans').begin_scan
local continue_scan = require('scans').continue_scan
local mask_acknowledged = require('seek').mask_acknowledged
local advance = require('time').advance
local forget_entry = require('time').forget_entry

local max = math.max

local functions = {}

-- Retention of acknowledged messages begins only once the earlier ones are masked, because compaction may have emptied those.
local function set_retain_acked(q, retain)
    if retain and not q.retain and redis.call('EXISTS', key_for.chunks(q.key)) == 1 then
        add_pin(q, 'update', 1)
        return begin_scan(q, 'xr')
    end

    if q.retain and not retain then
        q.retained_from = max(q.retained_from, q.cur)
        redis.call('HDEL', q.key, 'xt')
        begin_scan(q, 'xs')
    end
    redis.call('HDEL', q.key, 'xr')
    q.retain = retain
end

-- Attempts count only while there is a dead-letter policy.
local function end_attempt_limit(q)
    put_back_dead(q, redis.call('ZRANGE', key_for.dead_letters(q.key), '0', '-1'))
    begin_scan(q, 'xa')
end

local function mask_chunk(q, c)
    return 2 + mask_acknowledged(q, tonumber(c))
end

local function discard_set_aside(q, c, mask)
    if q.retain then return 2 end
    add_mask(q, key_for.gone, tonumber(c), mask)

    -- An entry that the cursor has yet to reach is not trimmed.
    local row = q.pinned_before == 0 and redis.call('XRANGE', key_for.index(q.key), c, c)[1]
    local e = row and read_entry(row)
    if e and not get_chunk(q, e.c) and unmasked(e, gone_of(q, e.c)) == 0 then forget_entry(q, e) end
    return 10
end

local function reset_attempts(q, sequence, stored)
    local retry = q.max_attempts == 0 and read_retry(stored).counted > 0 and live_retry(q, tonumber(sequence))
    if not retry then return end

    retry.counted = 0
    retry.dirty = true
end

-- Returns whether there is more to do.
local function continue_update(q)
    local masking = continue_scan(q, 'xr', key_for.chunks(q.key), mask_chunk)
    if masking == 'finished' then
        q.retain = not q.detached
        write_config(q)
        redis.call('ZREM', key_for.holders(q.key), 'update')
        by(q, q.now)
    end

    return masking == 'running'
        or continue_scan(q, 'xs', key_for.set_aside(q.key), discard_set_aside) == 'running'
        or continue_scan(q, 'xa', key_for.retries(q.key), reset_attempts) == 'running'
end

functions.landline_continue_scans = on_queue({ 'is_update:boolean' }, function(q, request)
    local cursors = request.is_update and redis.call('HMGET', q.key, 'xr', 'xs', 'xa') or {}
    local is_updating = cursors[1] or cursors[2] or cursors[3]
    if not is_updating and q.out ~= DROPPING_LINES then return respond_unchanged(q, false) end

    advance(q)
    write_back(q)
    return respond(q, false, is_updating and continue_update(q) or q.out == DROPPING_LINES)
end)

return {
    end_attempt_limit = end_attempt_limit,
    functions = functions,
    set_retain_acked = set_retain_acked,
}
