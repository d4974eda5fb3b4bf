-- Carries out what is due at a queue that nothing else is calling.

local on_queue = require('arguments').on_queue
local key_for = require('keys')
local available = require('notify').available
local register_waiting = require('notify').register_waiting
local respond = require('notify').respond
local respond_unchanged = require('notify').respond_unchanged
local DROPPING_LINES = require('queue').DROPPING_LINES
local flush_lists = require('queue').flush_lists
local advance = require('time').advance
local unsorted_until = require('unsorted').unsorted_until

local functions = {}

-- Use is noted to this precision where nothing else is written.
local USE_MS = 60000

-- Whether the caller waits although there are messages: the node that was woken for them has not taken them.
local function has_missed_turn(q)
    return q.waiting > 0 and available(q) > 0 and redis.call('ZSCORE', key_for.waiting_nodes(q.key), q.node) ~= false
end

-- Whether a look at a queue has nothing to write, as most looks at idle queues have.
local function is_idle(q, mode)
    if q.now >= q.due or q.seen > q.operation or q.out == DROPPING_LINES then return false end
    if mode == 'due' then return not has_missed_turn(q) end
    if q.now - q.used >= USE_MS then return false end
    if mode == 'in_use' then return true end
    return mode == 'waiting' and available(q) == 0 and redis.call('ZSCORE', key_for.waiting_nodes(q.key), q.node) ~= false
end

functions.landline_sweep = on_queue({ 'mode' }, function(q, request)
    -- A node sweeps every queue when it starts and when another stops, so a later purge can tell that it needs no plan.
    unsorted_until(q)
    if is_idle(q, request.mode) then return respond_unchanged(q) end

    advance(q)
    if request.mode ~= 'due' then q.used = q.now end
    if request.mode == 'waiting' then
        flush_lists(q)
        if available(q) > 0 then q.wakes = 1 else register_waiting(q) end
    elseif request.mode == 'due' and has_missed_turn(q) then
        q.waiting = q.waiting - redis.call('ZREM', key_for.waiting_nodes(q.key), q.node)
        q.wakes = 1
    end
    return respond(q, request.mode == 'pass_turn')
end)

return { functions = functions }
