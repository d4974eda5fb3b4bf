-- Holds on a queue's index. While there is one, acknowledged messages are neither removed nor compacted.

local INFINITE = require('common').INFINITE
local text_of = require('common').text_of
local key_for = require('keys')
local by = require('queue').by

local max = math.max
local sub = string.sub

-- A hold ends after this if its node has failed, and so does a seek's plan.
local HOLD_MS = 600000
local REMOVED_PER_CALL = 500

local function is_seek(holder)
    return sub(holder, 1, 1) == 's'
end

-- Entries before the sequence `pinned` stay in the index.
local function add_hold(q, holder, pinned)
    redis.call('ZADD', key_for.holders(q.key), text_of(q.now + HOLD_MS), holder)
    by(q, q.now + HOLD_MS)
    q.pinned = max(q.pinned, pinned)
end

-- Returns the key of the plan of the seek that holds the index, if any.
local function running_plan(q)
    if q.pinned ~= INFINITE then return nil end

    for _, holder in ipairs(redis.call('ZRANGE', key_for.holders(q.key), '0', '-1')) do
        if is_seek(holder) then return key_for.plan(q.key, sub(holder, 2)) end
    end
end

-- Ends the holds of other seeks, which makes those fail. Returns false if one is younger than `min_age_ms`.
local function supersede_seeks(q, holder, min_age_ms)
    local holders = key_for.holders(q.key)
    for _, other in ipairs(redis.call('ZRANGE', holders, '0', '-1')) do
        if is_seek(other) and other ~= holder then
            local began = tonumber(redis.call('ZSCORE', holders, other)) - HOLD_MS
            if q.now - began < min_age_ms then return false end
            redis.call('ZREM', holders, other)
        end
    end
    return true
end

-- Removes some of the payloads whose IDs are in a list, and returns whether there were any.
local function remove_listed(queue, list)
    local payloads = redis.call('LPOP', list, text_of(REMOVED_PER_CALL))
    if not payloads then return false end

    for at, id in ipairs(payloads) do payloads[at] = key_for.payload(queue, id) end
    redis.call('UNLINK', unpack(payloads))
    return true
end

-- The same for the copies of a seek that did not take effect. No seek may be building an index.
local function remove_abandoned_copies(queue)
    return remove_listed(queue, key_for.seek_copies(queue))
end

return {
    HOLD_MS = HOLD_MS,
    add_hold = add_hold,
    is_seek = is_seek,
    remove_abandoned_copies = remove_abandoned_copies,
    remove_listed = remove_listed,
    running_plan = running_plan,
    supersede_seeks = supersede_seeks,
}
