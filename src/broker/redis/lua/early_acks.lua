-- Acks that arrive before those of the earlier messages of their key. broker/queue/ordering/early_acks.rs has the same rules, and
-- their reasons.

local INFINITE = require('common').INFINITE
local first_in_line = require('ordering').first_in_line
local get_key = require('ordering').get_key
local keys_in = require('ordering').keys_in
local ACKED_LATE = require('queue').ACKED_LATE
local EARLY_ACKS = require('queue').EARLY_ACKS
local by = require('queue').by
local get_chunk = require('queue').get_chunk
local key_of = require('queue').key_of
local live_retry = require('queue').live_retry
local report_ended = require('queue').report_ended
local take = require('queue').take
local remove_leased = require('removal').remove_leased
local each = require('sets').each
local from_marks = require('sets').from_marks
local join = require('sets').join
local size_of = require('sets').size_of
local without = require('sets').without

local floor = math.floor

local PERIOD_MS = 60000

local function deadline_of(q)
    local deadline = (floor(q.now / PERIOD_MS) + 2) * PERIOD_MS
    by(q, deadline)
    return deadline
end

local function is_acked_late(q, sequence)
    local retry = live_retry(q, sequence)
    return retry and retry.nacked == ACKED_LATE
end

local function flag_keys(q, chunk, set)
    local list = keys_in(q, chunk, set)
    for _, k in ipairs(list) do
        local key = get_key(q, k)
        key.dirty = key.dirty or not key.has_early_acks
        key.has_early_acks = true
    end
    return list
end

-- Passes a set of messages that are outstanding under this lease number to EARLY_ACKS.
local function mark(q, c, chunk, number, set)
    local acked = { lease = number, session = EARLY_ACKS, at = q.now, deadline = deadline_of(q), redelivered = false, set = set }
    for _, lease in ipairs((take(chunk, number, set))) do
        report_ended(q, c, lease, lease.set)
        acked.redelivered = acked.redelivered or lease.redelivered
    end
    for at = #chunk.leases, 1, -1 do
        local earlier = chunk.leases[at]
        if earlier.lease == number and earlier.session == EARLY_ACKS then
            acked.set, acked.redelivered = join(acked.set, earlier.set), acked.redelivered or earlier.redelivered
            table.remove(chunk.leases, at)
        end
    end
    table.insert(chunk.leases, acked)

    q.acked_early, q.available = q.acked_early + size_of(set), true
    flag_keys(q, chunk, set)
end

-- Renews a lease of early acks. A release without those drops the flag of their keys, and can have removed the earlier messages.
local function renew(q, chunk, lease)
    lease.deadline, lease.text, chunk.dirty = deadline_of(q), nil, true
    for _, k in ipairs(flag_keys(q, chunk, lease.set)) do q.unblocked[k] = true end
end

-- By key, the sequence of a chunk's first outstanding message that is not acknowledged. Leaves out the sequences from `limit` on,
-- and the set `except`.
local function first_outstanding(q, c, limit, except)
    local first, chunk = {}, get_chunk(q, c)
    for _, lease in ipairs(chunk and chunk.leases or {}) do
        local left = c + lease.set.lo < limit and lease.session ~= EARLY_ACKS and without(lease.set, except)
        if left and c + left.lo < limit then
            each(left, function(index)
                local k = key_of(q, chunk, index)
                local is_first = k and c + index < (first[k] or limit)
                if is_first and not (lease.redelivered and is_acked_late(q, c + index)) then first[k] = c + index end
            end)
        end
    end
    return first
end

-- The indexes of a chunk's early acks, by key.
local function early_acks_of(q, c)
    local chunk, acks = get_chunk(q, c), {}
    for _, lease in ipairs(chunk and chunk.leases or {}) do
        if lease.session == EARLY_ACKS then
            each(lease.set, function(index)
                local k = key_of(q, chunk, index) or ''
                acks[k] = acks[k] or {}
                table.insert(acks[k], index)
            end)
        end
    end
    return acks
end

-- Removes the early acks that no longer wait for any message, of the keys in `q.unblocked`.
local function remove_unblocked(q)
    if not next(q.unblocked) then return end

    local chunks = {}
    for k in pairs(q.unblocked) do
        local key = get_key(q, k)
        -- Only after a gap can the line begin before an outstanding message.
        local limit = key.gap > 0 and first_in_line(q, k) or INFINITE
        for at = 1, #key.out, 2 do
            local c = key.out[at]
            local found = chunks[c] or { firsts = first_outstanding(q, c, INFINITE), acks = early_acks_of(q, c), removable = {} }
            chunks[c] = found

            for _, index in ipairs(found.acks[k] or {}) do
                found.removable[index] = c + index < (found.firsts[k] or INFINITE) and c + index < limit or nil
            end
            if found.firsts[k] then break end
        end
    end

    for c, found in pairs(chunks) do
        local chunk = next(found.removable) and get_chunk(q, c)
        if chunk then remove_leased(q, chunk, nil, from_marks(found.removable, 0, chunk.n - 1)) end
    end
    q.unblocked = {}
end

return {
    first_outstanding = first_outstanding,
    is_acked_late = is_acked_late,
    mark = mark,
    remove_unblocked = remove_unblocked,
    renew = renew,
}
