-- The leases of an ordered queue that must not simply expire. broker/queue/ordering/expiry.rs has the same rules, and their
-- reasons.

local INFINITE = require('common').INFINITE
local early_acks = require('early_acks')
local bring_back = require('ordering').bring_back
local first_in_line = require('ordering').first_in_line
local get_key = require('ordering').get_key
local keys_in = require('ordering').keys_in
local grace_of = require('outages').grace_of
local EARLY_ACKS = require('queue').EARLY_ACKS
local end_leases = require('queue').end_leases
local get_chunk = require('queue').get_chunk
local key_of = require('queue').key_of
local each = require('sets').each
local from_marks = require('sets').from_marks

local function expires(q, lease, limit)
    return lease.deadline <= limit and lease.session ~= EARLY_ACKS and not grace_of(q, lease)
end

-- A chunk's leased messages by key, ascending. Releasing those of one key leaves the others valid.
local function leased_by_key(q, c, sweep)
    if sweep.chunks[c] then return sweep.chunks[c] end

    local chunk, by_key = get_chunk(q, c), {}
    for _, lease in ipairs(chunk and chunk.leases or {}) do
        local is_due = expires(q, lease, sweep.limit)
        each(lease.set, function(index)
            local k = key_of(q, chunk, index)
            if not k then return end
            by_key[k] = by_key[k] or {}
            table.insert(by_key[k], { index = index, is_due = is_due, redelivered = lease.redelivered })
        end)
    end
    for _, list in pairs(by_key) do table.sort(list, function(a, b) return a.index < b.index end) end

    sweep.chunks[c] = by_key
    return by_key
end

-- Releases the due leases of a key that follow an unacknowledged message, and returns their number.
local function release_excused(q, k, sweep)
    local key = get_key(q, k)
    if key.count + key.line < 2 then return 0 end

    local first = key.line > 0 and first_in_line(q, k) or INFINITE
    local excused = {}
    for at = 1, #key.out, 2 do
        local c, marks = key.out[at], {}
        for _, message in ipairs(leased_by_key(q, c, sweep)[k] or {}) do
            local sequence = c + message.index
            if message.is_due and first < sequence then
                marks[message.index] = true
                excused[#excused + 1] = { c = c, index = message.index }
            elseif sequence < first and not (message.redelivered and early_acks.is_acked_late(q, sequence)) then
                first = sequence
            end
        end

        local chunk = next(marks) and get_chunk(q, c)
        if chunk then end_leases(q, chunk, nil, from_marks(marks, 0, chunk.n - 1)) end
    end

    for _, message in ipairs(excused) do bring_back(q, message.c, message.index, k, 0, 0) end
    q.expired = q.expired + #excused
    return #excused
end

-- For the leases whose deadline is not after `limit`.
local function new_sweep(limit)
    return { limit = limit, chunks = {}, keys = {} }
end

-- Call before a chunk's leases expire. Returns how much work that was, in messages.
local function preempt_expiry(q, chunk, sweep)
    local work, keys = 0, {}
    for _, lease in ipairs(chunk.leases) do
        if lease.session == EARLY_ACKS and lease.deadline <= sweep.limit then
            early_acks.renew(q, chunk, lease)
            work = work + 1
        elseif q.max_attempts > 0 and expires(q, lease, sweep.limit) then
            for _, k in ipairs(keys_in(q, chunk, lease.set)) do
                keys[#keys + 1] = not sweep.keys[k] and k or nil
                sweep.keys[k] = true
            end
        end
    end

    for _, k in ipairs(keys) do work = work + release_excused(q, k, sweep) end
    return work
end

return { new_sweep = new_sweep, preempt_expiry = preempt_expiry }
