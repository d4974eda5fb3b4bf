-- Acks that keep the order of their key. broker/queue/ordering/in_order.rs has the same rules, and their reasons.
--
-- An ack is a candidate if its lease is valid, or if it is late and no earlier message has followed its delivery. A candidate
-- takes effect unless an earlier message of its key is unacknowledged and is not a candidate itself. Otherwise the ack of a
-- valid lease is an early ack, and a late one is ignored.

local on_queue = require('arguments').on_queue
local INFINITE = require('common').INFINITE
local text_of = require('common').text_of
local early_acks = require('early_acks')
local key_for = require('keys')
local respond = require('notify').respond
local get_key = require('ordering').get_key
local keys_in = require('ordering').keys_in
local EARLY_ACKS = require('queue').EARLY_ACKS
local PLACE = require('queue').PLACE
local get_chunk = require('queue').get_chunk
local key_of = require('queue').key_of
local live_retry = require('queue').live_retry
local load_retries = require('queue').load_retries
local each = require('sets').each
local from_marks = require('sets').from_marks
local has = require('sets').has
local sequences_of = require('sets').sequences_of
local split = require('sets').split
local union = require('sets').union
local without = require('sets').without
local acknowledge = require('settle').acknowledge
local could_have_leased = require('settle').could_have_leased
local load_groups = require('settle').load_groups
local read_group = require('settle').read_group

local is_acked_late = early_acks.is_acked_late
local max = math.max
local min = math.min

local functions = {}

local function subset(set, accepts)
    local marks = {}
    each(set, function(index) marks[index] = accepts(index) or nil end)
    return next(marks) and from_marks(marks, set.lo, set.hi) or nil
end

-- Finds the candidates and the ignored acks among the late ones of a group. The others take effect in any case.
local function sort_late(q, group, late, acks)
    local c, chunk = group.c, group.chunk
    load_retries(q, sequences_of(c, late))

    local ignored = {}
    local candidates = subset(late, function(index)
        local k, retry = key_of(q, chunk, index), live_retry(q, c + index)
        if not (k and retry) or retry.place == 'X' then return false end
        if retry.place == 'N' then acks.in_line[k] = (acks.in_line[k] or 0) + 1 end

        if retry.place == 'L' then
            ignored[index] = group.number <= retry.aux
        else
            ignored[index] = (get_key(q, k).last_leased or INFINITE) < c + index
        end
        return not ignored[index]
    end)
    return candidates, subset(late, function(index) return ignored[index] end)
end

-- Sets a group's `live`, `candidates` and `ignored`, and adds it to `acks`.
local function examine(q, group, acks)
    local chunk = get_chunk(q, group.c)
    if not chunk or chunk.keys == '' or group.number < q.barrier then return end
    group.chunk = chunk

    for _, lease in ipairs(chunk.leases) do
        if lease.lease == group.number and lease.session == EARLY_ACKS then
            group.set = without(group.set, lease.set)
        elseif lease.lease == group.number and group.set then
            group.live = union(group.live, (split(lease.set, group.set)))
        end
    end
    group.candidates = group.live

    local late = without(group.set, group.live)
    if late and could_have_leased(q, chunk, group.number) then
        local candidates
        candidates, group.ignored = sort_late(q, group, late, acks)
        group.candidates = union(group.live, candidates)
        acks.sets[group.c] = union(acks.sets[group.c], without(late, group.ignored))
    end
    acks.sets[group.c] = union(acks.sets[group.c], group.live)

    if group.candidates then acks.last = max(acks.last, group.c + group.candidates.hi) end
end

local function first_unacked_in_line(q, k, acks)
    for _, place in ipairs(redis.call('ZRANGE', key_for.line(q.key, k), '0', text_of(acks.in_line[k] or 0))) do
        local c, index = struct.unpack(PLACE, place)
        if not (acks.sets[c] and has(acks.sets[c], index)) and not is_acked_late(q, c + index) then return c + index end
    end
    return INFINITE
end

-- The key's first message that stays unacknowledged, if it could precede a candidate.
local function first_unacked(q, k, acks)
    if acks.heads[k] then return acks.heads[k] end

    local key, first = q.keys[k], INFINITE
    for at = 1, #key.out, 2 do
        local c = key.out[at]
        if c >= acks.last or first < INFINITE then break end

        acks.firsts[c] = acks.firsts[c] or early_acks.first_outstanding(q, c, acks.last, acks.sets[c])
        first = acks.firsts[c][k] or INFINITE
    end

    -- Only after a gap can the line begin before an outstanding message.
    if acks.in_line[k] or key.gap > 0 then first = min(first, first_unacked_in_line(q, k, acks)) end
    acks.heads[k] = first
    return first
end

-- The candidates of a group that would overtake an earlier message.
local function overtaking(q, group, acks)
    local c, first = group.c, {}
    for _, k in ipairs(keys_in(q, group.chunk, group.candidates)) do
        local sequence = first_unacked(q, k, acks)
        if sequence < c + group.candidates.hi then first[k] = sequence end
    end
    if not next(first) then return nil end

    return subset(group.candidates, function(index) return (first[key_of(q, group.chunk, index)] or INFINITE) < c + index end)
end

-- Like `landline_acknowledge`.
functions.landline_acknowledge_in_order = on_queue({ 'groups:list' }, function(q, request)
    q.used = q.now
    load_groups(q, request.groups)

    -- `sets` has the acks that are not ignored, by chunk, and `in_line` counts those of waiting messages, by key. `last` is the
    -- greatest sequence of a candidate. `firsts` and `heads` are caches.
    local acks = { sets = {}, in_line = {}, last = 0, firsts = {}, heads = {} }
    local groups = {}
    for at, text in ipairs(request.groups) do
        local c, number, attempt, set = read_group(text)
        groups[at] = { c = c, number = number, attempt = attempt, set = set }
        if q.ordered and not q.once and not q.detached then examine(q, groups[at], acks) end
    end

    for _, group in ipairs(groups) do
        group.blocked = group.candidates and overtaking(q, group, acks)
    end

    local outcomes = {}
    for at, group in ipairs(groups) do
        local accepted = without(without(group.set, group.ignored), group.blocked)
        outcomes[at] = accepted and acknowledge(q, group.c, group.number, group.attempt, accepted) or 'D'

        local early = group.blocked and group.live and split(group.blocked, group.live)
        if early then early_acks.mark(q, group.c, group.chunk, group.number, early) end
    end
    return respond(q, true, outcomes[1] and outcomes)
end)

return { functions = functions }
