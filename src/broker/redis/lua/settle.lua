-- Acks, nacks, deadline changes and releases.

local on_queue = require('arguments').on_queue
local SPAN_MS = require('common').SPAN_MS
local push = require('common').push
local text_of = require('common').text_of
local deferring = require('defer')
local key_for = require('keys')
local add_mask = require('masks').add_mask
local mask_of = require('masks').mask_of
local unmasked = require('masks').unmasked
local acknowledge_in_plan = require('new_index').acknowledge_in_plan
local respond = require('notify').respond
local get_key = require('ordering').get_key
local leave_line = require('ordering').leave_line
local note_unblocked = require('ordering').note_unblocked
local ACKED_LATE = require('queue').ACKED_LATE
local EARLY_ACKS = require('queue').EARLY_ACKS
local PLACE = require('queue').PLACE
local TIMED_LEASES = require('queue').TIMED_LEASES
local by = require('queue').by
local drop = require('queue').drop
local end_lease = require('queue').end_lease
local end_leases = require('queue').end_leases
local forget_retry = require('queue').forget_retry
local get_chunk = require('queue').get_chunk
local key_of = require('queue').key_of
local live_retry = require('queue').live_retry
local load_chunks = require('queue').load_chunks
local need_retry = require('queue').need_retry
local read_entry = require('queue').read_entry
local take = require('queue').take
local remove_leased = require('removal').remove_leased
local SET = require('sets').SET
local each = require('sets').each
local from_marks = require('sets').from_marks
local has = require('sets').has
local join = require('sets').join
local pack_set = require('sets').pack_set
local set_of = require('sets').set_of
local size_of = require('sets').size_of
local split = require('sets').split
local without = require('sets').without
local advance = require('time').advance
local fail = require('time').fail
local put_back = require('time').put_back
local withdraw = require('time').withdraw
local unread = require('unread')

local ceil = math.ceil
local max = math.max
local min = math.min

local functions = {}

local function stale_outcome(q)
    return q.once and 'I' or 'D'
end

-- A group of tokens: those of one chunk, one lease and one attempt number.
local GROUP = '<I8I8I4' .. SET

local function read_group(text)
    local c, number, attempt, lo, hi, bm = struct.unpack(GROUP, text)
    return c, number, attempt, set_of(lo, hi, bm)
end

local function is_parked(q, c, chunk, index)
    local k = key_of(q, chunk, index)
    return k and redis.call('ZSCORE', key_for.line(q.key, k), struct.pack(PLACE, c, index)) ~= false
end

local function lease_of(chunk, index)
    for _, lease in ipairs(chunk.leases) do
        if has(lease.set, index) then return lease end
    end
end

-- Removing an outstanding message would free its ordering key while a consumer is still processing it. `remove_acked_late`
-- removes it once the lease has ended.
local function postpone_removal(q, c, chunk, index, lease)
    need_retry(q, c, index).nacked = ACKED_LATE
    lease.redelivered, lease.text = true, nil
    chunk.dirty = true

    local k = key_of(q, chunk, index)
    note_unblocked(q, k, get_key(q, k))
end

-- Removes a message that is not under the lease of the token that acknowledges it. Returns whether it was still there.
local function remove_elsewhere(q, c, chunk, index)
    local later = key_of(q, chunk, index) and lease_of(chunk, index)
    if later then
        postpone_removal(q, c, chunk, index, later)
        return true
    end

    local one = { lo = index, hi = index, count = 1 }
    local retry = live_retry(q, c + index)
    if retry and retry.place ~= 'L' then
        withdraw(q, chunk, c, index, retry)
    else
        -- A leased message has no key here.
        local _, elsewhere = end_leases(q, chunk, nil, one)
        if elsewhere then
            if retry or not is_parked(q, c, chunk, index) then return false end
            leave_line(q, key_of(q, chunk, index), c, index)
        end
    end
    if retry then forget_retry(q, c + index) end
    drop(q, chunk, 1)
    return true
end

local function is_fresh(q, c, index)
    return c > q.cur or (c == q.cur and index >= q.skip)
end

-- Whether a lease can have been for this entry. After a rollback, it may have been for a lost message with the same sequence. It
-- then predates the entry or, if the clock has gone back too, lies in the future.
local function could_have_leased(q, e, number)
    if bit.band(e.flags, TIMED_LEASES) == 0 then return true end
    return number > e.ms * 1000 and number <= q.lease
end

-- Removes messages that were given to nobody, as far as the queue knows: the store lost the lease of who acknowledges them.
local function remove_fresh(q, c, chunk, number, set)
    local rows = redis.call('XRANGE', key_for.index(q.key), text_of(c) .. '-0', text_of(c) .. '-0')
    if not rows[1] then return end
    local e, mask = read_entry(rows[1]), mask_of(q, c)
    if not could_have_leased(q, e, number) then return end
    set = split(set, { lo = 0, hi = e.n - 1, count = e.n })
    set = without(set, mask)
    if not set then return end
    drop(q, chunk or { unacked = unmasked(e, mask), n = e.n, bytes = e.bytes }, size_of(set))
    add_mask(q, q.retain and key_for.set_aside or key_for.gone, c, pack_set(set))
    acknowledge_in_plan(q, c, set)
end

-- Whether a message that is not under the token's lease is still there: waiting, under another lease, or fresh.
local function is_unacked(q, c, chunk, index)
    if is_fresh(q, c, index) then return true end
    if not chunk then return false end
    if live_retry(q, c + index) or lease_of(chunk, index) then return true end
    return is_parked(q, c, chunk, index)
end

-- Exactly-once: whether this lease acknowledged the message. What was delivered once needs no record of it.
local function was_settled(q, c, chunk, index, number, attempt)
    if is_unacked(q, c, chunk, index) then return false end
    local by_lease = redis.call('HGET', key_for.settled_leases(q.key), text_of(c + index))
    if by_lease then return tonumber(by_lease) == number end
    return attempt == 1
end

local function acknowledge(q, c, number, attempt, set)
    if q.detached or number < q.barrier then return stale_outcome(q) end
    local chunk = get_chunk(q, c)
    local rest = set
    if chunk then rest = remove_leased(q, chunk, number, set) end
    -- 'F' spares the node a later check whether the chunk needs compaction.
    if not rest then return chunk.unacked > 0 and 'D' or 'F' end
    if not q.once then
        local fresh, removed = {}, {}
        each(rest, function(index)
            if is_fresh(q, c, index) then
                fresh[index] = true
            elseif chunk and could_have_leased(q, chunk, number) and remove_elsewhere(q, c, chunk, index) then
                removed[index] = true
            end
        end)
        if next(removed) then acknowledge_in_plan(q, c, from_marks(removed, rest.lo, rest.hi)) end
        if next(fresh) then remove_fresh(q, c, chunk, number, from_marks(fresh, rest.lo, rest.hi)) end
        return 'D'
    end
    local invalid = {}
    each(rest, function(index)
        if not was_settled(q, c, chunk, index, number, attempt) then invalid[index] = true end
    end)
    return next(invalid) and 'P' .. pack_set(from_marks(invalid, rest.lo, rest.hi)) or 'D'
end

local function acknowledge_group(q, text)
    return acknowledge(q, read_group(text))
end

-- Carries out what is due, and reads the chunks of a request's groups.
local function load_groups(q, groups)
    advance(q)

    local list
    for at = 1, #groups do list = push(list, (struct.unpack('<I8', groups[at]))) end
    if list then load_chunks(q, list) end
end

-- Returns a function that calls `handle` for each group of a request. Its response lists the outcomes, if `handle` returns any.
local function for_each_group(handle)
    return function(q, request)
        q.used = q.now
        load_groups(q, request.groups)

        -- Each outcome takes the place of its group.
        local groups = request.groups
        for at = 1, #groups do groups[at] = handle(q, groups[at], request) end
        return respond(q, true, groups[1] and groups)
    end
end

-- Answers the outcome of a change: 'D', or 'P' and the set for which it was too late.
local function late(q, rest)
    if not rest or not q.once then return 'D' end
    return 'P' .. pack_set(rest)
end

-- Gives the live part of `set` the deadline that `deadline_of` returns for its lease. Returns the part that was not live.
local function move_deadlines(q, chunk, number, set, deadline_of)
    local moved, rest = take(chunk, number, set)
    for _, lease in ipairs(moved) do
        lease.deadline = deadline_of(lease)
        by(q, lease.deadline)

        local merged = false
        for _, other in ipairs(chunk.leases) do
            if other.lease == lease.lease and other.deadline == lease.deadline and other.session == lease.session then
                other.set, other.text = join(other.set, lease.set), nil
                merged = true
                break
            end
        end
        if not merged then chunk.leases[#chunk.leases + 1] = lease end
    end
    return rest
end

local function extend_group(q, text, request)
    local c, number, _, set = read_group(text)
    local chunk = not q.detached and get_chunk(q, c)
    if not chunk then return late(q, set) end

    return late(q, move_deadlines(q, chunk, number, set, function(lease)
        local at = ceil((q.now + request.deadline_ms) / SPAN_MS) * SPAN_MS
        if request.max_life_ms > 0 then at = min(at, lease.at + request.max_life_ms) end
        return unread.mark_read(lease, at)
    end))
end

-- Counts a nack of a message that was taken back with its key before the client had looked at it. The last attempt is left to a
-- delivery of its own.
local function count_late(q, retry, number)
    if retry.aux ~= number or (retry.place ~= 'N' and retry.place ~= 'L') then return end
    retry.aux, retry.nacked, retry.dirty = 0, max(retry.nacked, number), true
    retry.failures = retry.failures + 1
    if q.max_attempts > 0 then retry.counted = max(min(retry.counted + 1, q.max_attempts - 1), retry.counted) end
end

local function nack_group(q, text, request)
    local c, number, _, set = read_group(text)
    local chunk = not q.detached and get_chunk(q, c)
    if not chunk then return late(q, set) end
    local ended, rest = end_leases(q, chunk, number, set)
    for _, lease in ipairs(ended) do fail(q, chunk, c, lease.set, q.now, request.min_backoff_ms or -1, number, true) end
    if not rest or not (q.once or q.ordered) then return 'D' end
    -- A nack may be repeated before the next delivery: its answer was lost, or told of a failure after it had been carried out.
    local invalid = {}
    each(rest, function(index)
        local retry = live_retry(q, c + index)
        if retry then count_late(q, retry, number) end
        if not retry or retry.nacked ~= number or retry.place == 'L' then invalid[index] = true end
    end)
    return late(q, next(invalid) and from_marks(invalid, rest.lo, rest.hi))
end

-- Nacks the messages one at a time, the earliest first. A failure revokes the later leases of its key, so those use no attempt.
local function nack_by_key(q, request)
    q.used = q.now
    load_groups(q, request.groups)

    local nacks, outcomes = {}, {}
    for at, group in ipairs(request.groups) do
        local c, number, _, set = read_group(group)
        each(set, function(index) nacks[#nacks + 1] = { c = c, index = index, number = number } end)
        outcomes[at] = 'D'
    end
    table.sort(nacks, function(a, b) return a.c + a.index < b.c + b.index end)

    for _, nack in ipairs(nacks) do
        local c, one = nack.c, { lo = nack.index, hi = nack.index, count = 1 }
        local chunk = not q.detached and get_chunk(q, c)
        if chunk and end_leases(q, chunk, nack.number, one)[1] then
            fail(q, chunk, c, one, q.now, request.min_backoff_ms or -1, nack.number)
        end
    end
    return respond(q, true, outcomes[1] and outcomes)
end

local nack_each = for_each_group(nack_group)

local function release_set(q, chunk, set)
    local list = {}
    each(set, function(index) list[#list + 1] = index end)
    for at = #list, 1, -1 do put_back(q, chunk, list[at], true) end
end

local function release(q, chunk, number, set)
    for _, lease in ipairs((end_leases(q, chunk, number, set))) do release_set(q, chunk, lease.set) end
end

local function release_group(q, text)
    local c, number, _, set = read_group(text)
    local chunk = not q.detached and get_chunk(q, c)
    if chunk then release(q, chunk, number, set) end
end

-- The times are at the end of the group.
local function defer_group(q, text, request)
    if request.record_version > 0 and request.record_version < q.version then return release_group(q, text) end
    local c, number, _, set = read_group(text)
    local chunk = not q.detached and get_chunk(q, c)
    if not chunk then return end
    local times, at = {}, #text - size_of(set) * 8 + 1
    each(set, function(index) times[index], at = struct.unpack('<I8', text, at) end)
    for _, lease in ipairs((end_leases(q, chunk, number, set))) do deferring.add(q, chunk, c, lease.set, times) end
end

functions.landline_acknowledge = on_queue({ 'groups:list' }, for_each_group(acknowledge_group))
functions.landline_extend = on_queue({ 'deadline_ms:number', 'max_life_ms:number', 'groups:list' }, for_each_group(extend_group))
functions.landline_nack = on_queue({ 'min_backoff_ms:number', 'is_by_key:boolean', 'groups:list' }, function(q, request)
    return (request.is_by_key and q.ordered and not q.once and nack_by_key or nack_each)(q, request)
end)
functions.landline_release = on_queue({ 'groups:list' }, for_each_group(release_group))
functions.landline_defer = on_queue({ 'record_version:number', 'groups:list' }, for_each_group(defer_group))

-- Releases a session's leases that have a number above `known`, in the chunks after `after`.
local function revoke(q, session, known, after)
    local list = {}
    for _, text in ipairs(redis.call('ZRANGE', key_for.deadlines(q.key), '0', '-1')) do
        if tonumber(text) > after then list[#list + 1] = tonumber(text) end
    end
    -- Each goes to the front of the queue, so the oldest must go last.
    table.sort(list, function(a, b) return a > b end)
    for _, c in ipairs(list) do
        local chunk = get_chunk(q, c)
        local lost, kept = {}, {}
        for _, lease in ipairs(chunk and chunk.leases or {}) do
            table.insert(lease.session == session and lease.lease > known and lost or kept, lease)
        end
        if #lost > 0 then
            chunk.leases, chunk.dirty = kept, true
            for _, lease in ipairs(lost) do
                end_lease(q, c, lease, lease.set)
                release_set(q, chunk, lease.set)
            end
        end
    end
end

functions.landline_recover = on_queue({ 'session', 'last_lease:number' }, function(q, request)
    advance(q)
    revoke(q, request.session, request.last_lease, 0)
    return respond(q, true)
end)

-- Returns the messages of a group that are still under its lease, if any, and their last deadline.
local function find_live(q, group)
    local c, number, _, set = read_group(group)
    local chunk = get_chunk(q, c)
    local live
    local deadline = 0
    for _, lease in ipairs(chunk and chunk.leases or {}) do
        local part = lease.lease == number and lease.session ~= EARLY_ACKS and split(lease.set, set)
        if part then
            live = live and join(live, part) or part
            deadline = max(deadline, lease.deadline)
        end
    end
    return live, deadline
end

functions.landline_check = on_queue({ 'groups:list' }, function(q, request)
    load_groups(q, request.groups)

    local results = {}
    for _, group in ipairs(request.groups) do
        local live, deadline = find_live(q, group)
        results[#results + 1] = live ~= nil and deadline
        if live then results[#results + 1] = pack_set(live) end
    end
    return respond(q, true, results)
end)

-- Returns a function that calls `change` with the unread messages of each group. Its response has two sets for each group: the
-- messages that were unread, and those that were read.
local function for_unread(change)
    return function(q, request)
        load_groups(q, request.groups)

        local results = {}
        for _, group in ipairs(request.groups) do
            local c, number, _, set = read_group(group)
            local chunk = not q.detached and get_chunk(q, c)
            local sets = {}
            for _, lease in ipairs(chunk and chunk.leases or {}) do
                local part = lease.lease == number and lease.session ~= EARLY_ACKS and split(lease.set, set)
                local state = unread.is_read(lease) and 'read' or 'unread'
                if part then sets[state] = sets[state] and join(sets[state], part) or part end
            end

            results[#results + 1] = sets.unread and pack_set(sets.unread) or ''
            results[#results + 1] = sets.read and pack_set(sets.read) or ''
            if sets.unread and change then change(q, chunk, number, sets.unread, request) end
        end
        return respond(q, true, results)
    end
end

local function renew(q, chunk, number, set, request)
    move_deadlines(q, chunk, number, set, function(lease)
        return unread.renewed(lease, q.now + request.deadline_ms, request.max_life_ms)
    end)
end

functions.landline_find_unread = on_queue({ 'groups:list' }, for_unread(nil))
functions.landline_renew_unread = on_queue({ 'deadline_ms:number', 'max_life_ms:number', 'groups:list' }, for_unread(renew))
functions.landline_release_unread = on_queue({ 'groups:list' }, for_unread(release))

return {
    acknowledge = acknowledge,
    could_have_leased = could_have_leased,
    functions = functions,
    load_groups = load_groups,
    read_group = read_group,
    revoke = revoke,
}
