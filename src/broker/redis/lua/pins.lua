-- Pins on a queue's index. While there is one, acknowledged messages are neither removed nor compacted.

local INFINITE = require('common').INFINITE
local text_of = require('common').text_of
local key_for = require('keys')
local payloads = require('payloads')
local by = require('queue').by

local max = math.max
local sub = string.sub

-- A pin and a seek's plan expire after this unless they are renewed. Their cleanup record normally ends them much sooner.
local PIN_MS = 600000
local REMOVED_PER_CALL = 500

local PLAN_KEYS = {
    function(plan) return plan end, key_for.plan_progress, key_for.plan_index, key_for.plan_gone, key_for.plan_set_aside,
    key_for.plan_unused, key_for.plan_sequences, key_for.plan_acks,
}

local function is_seek(holder)
    return sub(holder, 1, 1) == 's'
end

local function plan_of(queue, holder)
    return key_for.plan(queue, sub(holder, 2))
end

local function renew_plan(plan)
    for _, key in ipairs(PLAN_KEYS) do redis.call('PEXPIRE', key(plan), text_of(PIN_MS)) end
end

-- Entries before the sequence `pinned` stay in the index.
local function add_pin(q, holder, pinned)
    redis.call('ZADD', key_for.holders(q.key), text_of(q.now + PIN_MS), holder)
    by(q, q.now + PIN_MS)
    q.pinned_before = max(q.pinned_before, pinned)
end

-- `supersede_seeks` derives a pin's age from its deadline. Renewing by half of the period keeps an old pin from looking new.
local function renew_pin(q, holder)
    local deadline = tonumber(redis.call('ZSCORE', key_for.holders(q.key), holder))
    if not deadline or deadline <= q.now then return end

    redis.call('ZADD', key_for.holders(q.key), 'GT', text_of(q.now + PIN_MS / 2), holder)
    if is_seek(holder) then renew_plan(plan_of(q.key, holder)) end
end

-- Also removes the holder's plan. Returns whether the pin existed.
local function end_pin(queue, holder)
    if redis.call('ZREM', key_for.holders(queue), holder) == 0 then return false end

    if is_seek(holder) then
        for _, key in ipairs(PLAN_KEYS) do redis.call('UNLINK', key(plan_of(queue, holder))) end
    end
    return true
end

-- Returns the key of the plan of the seek that pins the index, if any.
local function running_plan(q)
    if q.pinned_before ~= INFINITE then return nil end

    for _, holder in ipairs(redis.call('ZRANGE', key_for.holders(q.key), '0', '-1')) do
        if is_seek(holder) then return plan_of(q.key, holder) end
    end
end

-- Ends the pins of other seeks, which makes those fail. Returns false if one is younger than `min_age_ms`.
local function supersede_seeks(q, holder, min_age_ms)
    local holders = key_for.holders(q.key)
    for _, other in ipairs(redis.call('ZRANGE', holders, '0', '-1')) do
        if is_seek(other) and other ~= holder then
            local began = tonumber(redis.call('ZSCORE', holders, other)) - PIN_MS
            if q.now - began < min_age_ms then return false end
            end_pin(q.key, other)
        end
    end
    return true
end

-- Releases some of the payloads in a list, and returns whether there were any.
local function remove_listed(queue, list)
    local items = redis.call('LPOP', list, text_of(REMOVED_PER_CALL))
    if not items then return false end

    for at, item in ipairs(items) do items[at] = payloads.from_item(item) end
    payloads.release(payloads.of_queue(queue), items)
    return true
end

-- The same for the payloads that seeks have left without an index entry: the copies of one that did not take effect, and what the
-- last successful one discarded. No seek may pin the index.
local function remove_unindexed(queue)
    if remove_listed(queue, key_for.seek_copies(queue)) then return true end

    local last = redis.call('HGET', queue, 'sp')
    return last and remove_listed(queue, key_for.plan_unused(key_for.plan(queue, last)))
end

return {
    PIN_MS = PIN_MS,
    add_pin = add_pin,
    end_pin = end_pin,
    is_seek = is_seek,
    remove_unindexed = remove_unindexed,
    renew_pin = renew_pin,
    renew_plan = renew_plan,
    running_plan = running_plan,
    supersede_seeks = supersede_seeks,
}
