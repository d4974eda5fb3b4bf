-- Removes acknowledged messages that are leased.

local SETTLED_MS = require('common').SETTLED_MS
local bulk = require('common').bulk
local text_of = require('common').text_of
local key_for = require('keys')
local acknowledge_in_plan = require('new_index').acknowledge_in_plan
local keys_settled = require('ordering').keys_settled
local by = require('queue').by
local drop = require('queue').drop
local end_leases = require('queue').end_leases
local forget_retry = require('queue').forget_retry
local each = require('sets').each
local size_of = require('sets').size_of

-- Notes which lease acknowledged messages that were delivered several times; 0 for none, when they went as dead letters.
local function remember(q, c, number, set)
    local leases, times = {}, {}
    each(set, function(index)
        leases[#leases + 1] = text_of(c + index)
        leases[#leases + 1] = text_of(number)
        times[#times + 1] = text_of(q.now)
        times[#times + 1] = text_of(c + index)
    end)
    bulk('HSET', key_for.settled_leases(q.key), leases)
    bulk('ZADD', key_for.settled_times(q.key), times)
    by(q, q.now + SETTLED_MS)
end

local function forget_retries(q, c, lease)
    each(lease.set, function(index) forget_retry(q, c + index) end)
    if q.once then remember(q, c, lease.lease, lease.set) end
end

-- Removes the messages of a set that are under this lease number, or under any without one. Returns the rest of the set.
local function remove_leased(q, chunk, number, set)
    local c = chunk.c
    local ended, rest = end_leases(q, chunk, number, set, true)
    for at = 1, #ended do
        local lease = ended[at]
        if lease.redelivered then forget_retries(q, c, lease) end
        drop(q, chunk, size_of(lease.set))
        acknowledge_in_plan(q, c, lease.set)
        keys_settled(q, c, chunk, lease.set)
    end
    return rest
end

return { remember = remember, remove_leased = remove_leased }
