-- Failed deliveries, and what happens when time passes: lease expiry, backoff and retention.

local DUE_PER_CALL = require('common').DUE_PER_CALL
local INFINITE = require('common').INFINITE
local LEASE_GAP = require('common').LEASE_GAP
local SETTLED_MS = require('common').SETTLED_MS
local bulk = require('common').bulk
local text_of = require('common').text_of
local remove_unblocked = require('early_acks').remove_unblocked
local key_for = require('keys')
local continue_dropping_lines = require('lines').continue_dropping_lines
local mask_of = require('masks').mask_of
local unmasked = require('masks').unmasked
local bring_back = require('ordering').bring_back
local get_key = require('ordering').get_key
local key_changed = require('ordering').key_changed
local key_settled = require('ordering').key_settled
local keys_settled = require('ordering').keys_settled
local leave_line = require('ordering').leave_line
local outages = require('outages')
local remove_unindexed = require('pins').remove_unindexed
local preempt = require('preempt')
local ACKED_LATE = require('queue').ACKED_LATE
local DROPPING_LINES = require('queue').DROPPING_LINES
local PLACE = require('queue').PLACE
local by = require('queue').by
local count_deferred = require('queue').count_deferred
local drop = require('queue').drop
local end_lease = require('queue').end_lease
local first_deadline = require('queue').first_deadline
local forget_entries = require('queue').forget_entries
local forget_retry = require('queue').forget_retry
local get_chunk = require('queue').get_chunk
local key_of = require('queue').key_of
local live_retry = require('queue').live_retry
local load_chunks = require('queue').load_chunks
local load_places = require('queue').load_places
local load_retries = require('queue').load_retries
local make_ready = require('queue').make_ready
local need_retry = require('queue').need_retry
local read_entry = require('queue').read_entry
local read_retry = require('queue').read_retry
local continue_scan = require('scans').continue_scan
local each = require('sets').each
local sequences_of = require('sets').sequences_of
local size_of = require('sets').size_of

local max = math.max
local min = math.min

local function backoff(q, failures)
    if q.retry_min == INFINITE then return 0 end
    local doublings = min(failures - 1, 30)
    local base = doublings > 0 and max(q.retry_min, 100) or q.retry_min
    return min(max(base * 2 ^ doublings, q.retry_min), q.retry_max)
end

-- Adds a message to the arguments of a ZADD.
local function add_member(list, score, c, index)
    local size = #list
    list[size + 1], list[size + 2] = score, struct.pack(PLACE, c, index)
end

-- The deliveries of a set failed at `at`, and are out of their lease already. Their backoff is at least `least`; -1 leaves it
-- out. `nacked` is the lease's number, or 0 if it expired. `keeps_windows` is for a nack in any order.
local function fail(q, chunk, c, set, at, least, nacked, keeps_windows)
    local sequences = sequences_of(c, set)
    load_retries(q, sequences)

    local dead, delayed = {}, {}
    -- Most messages of a set have the same backoff.
    local failures, wait, score
    for i = 1, #sequences do
        local index = sequences[i] - c
        local retry, key = need_retry(q, c, index), key_of(q, chunk, index)
        retry.failures = retry.failures + 1
        if q.max_attempts > 0 then retry.counted = retry.counted + 1 end
        if retry.failures ~= failures then
            failures = retry.failures
            wait = least < 0 and 0 or max(backoff(q, failures), least)
            score = text_of(at + wait)
        end

        if q.max_attempts > 0 and retry.counted >= q.max_attempts then
            retry.place, q.dead = 'X', true
            add_member(dead, '0', c, index)
            if key then key_settled(q, key, c) end
        elseif key then
            bring_back(q, c, index, key, at, at + wait)
            if not keeps_windows and retry.nacked ~= ACKED_LATE then
                local state = get_key(q, key)
                state.window, state.window_left = 1, min(state.count + 1, 65535)
            end
        elseif wait == 0 then
            make_ready(q, c, index, false)
        else
            retry.place, retry.aux = 'D', at + wait
            add_member(delayed, score, c, index)
            by(q, at + wait)
        end
        if nacked > retry.nacked then retry.nacked = nacked end
    end

    bulk('ZADD', key_for.dead_letters(q.key), dead)
    bulk('ZADD', key_for.delayed(q.key), delayed)
end

-- Makes a message wait for its next delivery without delay and without counting the last one. What follows it in its key
-- comes back with it, uncounted too: no deadline has passed at time 0.
local function put_back(q, chunk, index, first)
    local c, k = chunk.c, key_of(q, chunk, index)
    if not k then return make_ready(q, c, index, first) end
    bring_back(q, c, index, k, 0, 0)
    q.available = true
end

-- Takes a message that waits somewhere out of there; a leased one is the caller's business.
local function withdraw(q, chunk, c, index, retry)
    local place = struct.pack(PLACE, c, index)
    if retry.place == 'D' then
        if redis.call('ZREM', key_for.delayed(q.key), place) == 0 then redis.call('ZREM', key_for.woken(q.key), place) end
        if retry.failures == 0 then count_deferred(q, 'du', -1) end
    elseif retry.place == 'X' then
        redis.call('ZREM', key_for.dead_letters(q.key), place)
    elseif retry.place == 'N' then
        local k = key_of(q, chunk, index)
        -- See `restore_window` in broker/queue/ordering/window.rs.
        if retry.failures > 0 and retry.nacked == 0 then get_key(q, k).window = nil end
        leave_line(q, k, c, index)
    end -- a stale entry of the ready list is skipped when it is met
end

-- Removes the messages whose lease this call has ended, if an earlier delivery of theirs was acknowledged during that lease.
local function remove_acked_late(q)
    if not q.redeliveries[1] then return end

    for _, ended in ipairs(q.redeliveries) do
        each(ended.set, function(index)
            local retry = live_retry(q, ended.c + index)
            if not retry or retry.nacked ~= ACKED_LATE or retry.place == 'L' then return end

            local chunk = get_chunk(q, ended.c)
            withdraw(q, chunk, ended.c, index, retry)
            forget_retry(q, ended.c + index)
            drop(q, chunk, 1)
        end)
    end
    q.redeliveries = {}
end

-- Removes an entry that was looked at, wherever its messages are.
local function remove_chunk(q, c, chunk)
    for _, lease in ipairs(chunk.leases) do
        end_lease(q, c, lease, lease.set)
        keys_settled(q, c, chunk, lease.set)
    end
    for index = 0, chunk.n - 1 do
        local retry = live_retry(q, c + index)
        if retry then
            if retry.place ~= 'L' then withdraw(q, chunk, c, index, retry) end
            forget_retry(q, c + index)
        elseif chunk.keys ~= '' and q.ordered and c + index < q.cur + q.skip then
            local key = key_of(q, chunk, index)
            if key then leave_line(q, key, c, index) end
        end
    end
    chunk.leases = {}
    drop(q, chunk, chunk.unacked)
    redis.call('HDEL', key_for.chunks(q.key), text_of(c))
    redis.call('ZREM', key_for.deadlines(q.key), text_of(c))
    q.chunks[c] = false
end

-- The entry is forgotten: it is beyond retention, or nothing refers to it any more.
local function forget_entry(q, e)
    local chunk = get_chunk(q, e.c)
    if chunk then
        remove_chunk(q, e.c, chunk)
    elseif e.c > q.cur or (e.c == q.cur and q.skip == 0) then
        local unacked = unmasked(e, mask_of(q, e.c))
        drop(q, { unacked = unacked, n = e.n, bytes = e.bytes }, unacked)
    end
    if e.c == q.cur then q.skip = 0 end
    if e.c <= q.masked then
        redis.call('HDEL', key_for.gone(q.key), text_of(e.c))
        redis.call('HDEL', key_for.set_aside(q.key), text_of(e.c))
    end
    forget_entries(q, { e })
end

-- Whether an entry that the cursor has passed was acknowledged after the queue began anew to retain what is.
local function is_kept(q, c)
    return q.retain and c <= q.masked and redis.call('HEXISTS', key_for.set_aside(q.key), text_of(c)) == 1
end

-- Whether an entry has only messages that the queue has stopped retaining, and nothing holds it.
local function is_trimmed(q, e)
    return e.c < q.retained_from and e.c >= q.pinned_before and not get_chunk(q, e.c) and not is_kept(q, e.c)
end

local function note_due(q, c, chunk)
    if chunk then chunk.noted = first_deadline(chunk.leases) end
    if chunk and #chunk.leases > 0 then
        redis.call('ZADD', key_for.deadlines(q.key), text_of(chunk.noted), text_of(c))
    else
        redis.call('ZREM', key_for.deadlines(q.key), text_of(c))
    end
end

-- Expires or spares the leases whose deadline is not after `limit`.
local function expire_leases(q, left, limit)
    local sweep = q.ordered and preempt.new_sweep(limit)
    for _ = 1, left do
        if left <= 0 then break end
        local due = redis.call('ZRANGEBYSCORE', key_for.deadlines(q.key), '-inf', text_of(limit), 'LIMIT', '0', '16')
        if #due == 0 then return left end
        for at, text in ipairs(due) do
            due[at] = tonumber(text) or error('invalid chunk number')
            -- `note_due` would not find a member that is spelled differently, such as 1e+8.
            if text ~= text_of(due[at]) then redis.call('ZREM', key_for.deadlines(q.key), text) end
        end
        load_chunks(q, due)
        for _, c in ipairs(due) do
            local chunk = get_chunk(q, c)
            if sweep and chunk and chunk.keys ~= '' then left = left - preempt.preempt_expiry(q, chunk, sweep) end

            local over, kept = {}, {}
            for _, lease in ipairs(chunk and chunk.leases or {}) do
                local grace = lease.deadline <= limit and outages.grace_of(q, lease)
                if grace then
                    lease.deadline, lease.text, chunk.dirty = grace, nil, true
                    left = left - 1
                end
                local list = lease.deadline <= limit and over or kept
                list[#list + 1] = lease
            end
            if chunk and #over > 0 then
                chunk.leases = kept
                chunk.dirty = true
                table.sort(over, function(a, b)
                    if a.deadline ~= b.deadline then return a.deadline < b.deadline end
                    return a.set.lo < b.set.lo
                end)
                for _, lease in ipairs(over) do
                    end_lease(q, c, lease, lease.set)
                    q.expired = q.expired + size_of(lease.set)
                end
                for _, lease in ipairs(over) do
                    fail(q, chunk, c, lease.set, lease.deadline, 0, 0)
                    left = left - size_of(lease.set)
                end
            end
            note_due(q, c, chunk)
        end
    end
    return left
end

local function wake_key(q, k)
    redis.call('ZADD', key_for.blocked_keys(q.key), 'XX', text_of(q.now), k)
end

local function wake_message(q, sequence, retry)
    local c = read_retry(retry).chunk
    redis.call('ZADD', key_for.delayed(q.key), 'XX', text_of(q.now), struct.pack(PLACE, c, tonumber(sequence) - c))
end

-- Makes some more keys and messages due, if `end_all` in defer.lua has started a scan of them.
local function continue_waking(q)
    if continue_scan(q, 'dy', key_for.ordering_keys(q.key), wake_key) == 'running' then by(q, q.now) end
    if continue_scan(q, 'dt', key_for.retries(q.key), wake_message) == 'running' then by(q, q.now) end
end

-- Whether a backoff goes on although it was made due together with the deferred messages.
local function backoff_lasts(q, until_ms)
    return until_ms > q.now and q.retry_min ~= INFINITE
end

local function end_backoffs(q)
    -- `:dw` has the messages that were made due all at once.
    for _, name in ipairs({ key_for.delayed(q.key), key_for.woken(q.key) }) do
        local limit = name == key_for.delayed(q.key) and text_of(q.now) or '+inf'
        local due = redis.call('ZRANGEBYSCORE', name, '-inf', limit, 'LIMIT', '0', text_of(DUE_PER_CALL))
        load_places(q, due)

        local lasting = {}
        for _, place in ipairs(due) do
            local c, index = struct.unpack(PLACE, place)
            local retry = live_retry(q, c + index)
            if retry and retry.place == 'D' and retry.failures > 0 and backoff_lasts(q, retry.aux) then
                lasting[#lasting + 1] = text_of(retry.aux)
                lasting[#lasting + 1] = place
            elseif retry and retry.place == 'D' then
                if retry.failures == 0 then count_deferred(q, 'du', -1) end
                make_ready(q, c, index, false)
            end
        end

        -- Only now, so that a corrupt member does not take the others with it.
        bulk('ZREM', name, due)
        bulk('ZADD', key_for.delayed(q.key), lasting)
        if #due == DUE_PER_CALL then by(q, q.now) end
    end
    local due = redis.call('ZRANGEBYSCORE', key_for.blocked_keys(q.key), '-inf', text_of(q.now), 'LIMIT', '0',
        text_of(DUE_PER_CALL))
    bulk('ZREM', key_for.blocked_keys(q.key), due)
    for _, k in ipairs(due) do
        local key = get_key(q, k)
        if not key.deferred and backoff_lasts(q, key.blocked) then
            redis.call('ZADD', key_for.blocked_keys(q.key), text_of(key.blocked), k)
        else
            key.blocked, key.deferred = 0, nil
            key_changed(q, k, key)
        end
    end
end

local function end_retention(q)
    local done = 0
    while done < DUE_PER_CALL do
        local rows = redis.call('XRANGE', key_for.index(q.key), '-', '+', 'COUNT', '16')
        for _, row in ipairs(rows) do
            local e = read_entry(row)
            if not is_trimmed(q, e) and e.ms + q.retention + q.ahead > q.now then return e end
            forget_entry(q, e)
            done = done + 1
        end
        if #rows < 16 then return nil end
    end
    q.due = q.now
    return nil
end

-- Removes some of the trimmed entries behind one that must stay. `xt` has the value of `q.retained_from` that this was last done
-- for, and the sequence that it has reached.
local function continue_trimming(q)
    local trim, from = string.match(redis.call('HGET', q.key, 'xt') or '', '^(%d+) (%d+)$')
    from = tonumber(trim) == q.retained_from and tonumber(from) or 0
    if from >= q.retained_from then return end

    local rows = redis.call('XRANGE', key_for.index(q.key), text_of(from), text_of(q.retained_from - 1), 'COUNT',
        text_of(DUE_PER_CALL))
    for _, row in ipairs(rows) do
        local e = read_entry(row)
        from = e.c + 1
        if is_trimmed(q, e) then forget_entry(q, e) end
    end

    if #rows == DUE_PER_CALL then by(q, q.now) else from = q.retained_from end
    redis.call('HSET', q.key, 'xt', text_of(q.retained_from) .. ' ' .. text_of(from))
end

local function first_score(key, from)
    local first = redis.call('ZRANGEBYSCORE', key, from, '+inf', 'WITHSCORES', 'LIMIT', '0', '1')
    return first[2] and tonumber(first[2]) or INFINITE
end

-- Removes a part of what was acknowledged while somebody held the index, once nobody does. `:pn` has the holders by the time when
-- they are taken to have failed, and at 0 where to go on.
local function end_pins(q)
    local name = key_for.holders(q.key)
    redis.call('ZREMRANGEBYSCORE', name, '(0', text_of(q.now))
    local first = first_score(name, '(0')
    if first < INFINITE then return by(q, first) end
    if remove_unindexed(q.key) then return by(q, q.now) end
    local from = redis.call('ZRANGE', name, '0', '0')[1] or '0'
    redis.call('UNLINK', name)
    q.pinned_before = 0
    -- `end_retention` and `continue_trimming` have skipped the entries that were held.
    redis.call('HDEL', q.key, 'xt')
    by(q, q.now)
    if q.retain then return end
    local part = redis.call('HSCAN', key_for.gone(q.key), from, 'COUNT', text_of(DUE_PER_CALL))
    for at = 1, #part[2], 2 do
        local c = tonumber(part[2][at])
        local rows = part[2][at + 1] == '*' and c < q.cur and redis.call('XRANGE', key_for.index(q.key), text_of(c), text_of(c))
        if rows and rows[1] and not get_chunk(q, c) then
            forget_entries(q, { read_entry(rows[1]) })
            redis.call('HDEL', key_for.gone(q.key), text_of(c))
        end
    end
    if part[1] ~= '0' then
        redis.call('ZADD', name, '0', part[1])
        q.pinned_before = 1 -- before any entry
        q.due = q.now
    end
end

-- Carries out what is due, within bounds; when there is more, the next due time is now.
local function advance(q)
    if q.seen > q.operation then
        -- A node saw a later state than this, so the store lost writes. If it lost a confirmed one, leases may be lost or settled
        -- ones back, so all end. No client relies on any other.
        local all = q.confirmed > q.operation and redis.call('ZRANGE', key_for.deadlines(q.key), '0', '-1') or {}
        q.operation = q.seen
        q.lease = q.lease + LEASE_GAP
        -- Tokens of messages that are lost must not name others.
        q.next_seq = q.next_seq + LEASE_GAP
        q.gaps_before = q.next_seq
        for _, text in ipairs(all) do
            local c = tonumber(text)
            local chunk = get_chunk(q, c) or { leases = {} }
            local leases = chunk.leases
            chunk.leases = {}
            chunk.dirty, chunk.noted = true, INFINITE
            for _, lease in ipairs(leases) do
                end_lease(q, c, lease, lease.set)
                each(lease.set, function(index) put_back(q, chunk, index, false) end)
            end
            redis.call('ZREM', key_for.deadlines(q.key), text_of(c))
        end
        q.due = q.now
    end
    if q.now < q.due and q.out ~= DROPPING_LINES then return end
    q.due = INFINITE
    if q.out == DROPPING_LINES then continue_dropping_lines(q) end
    local key = q.key
    local limit = outages.expiry_limit(q)
    expire_leases(q, DUE_PER_CALL, limit)
    remove_acked_late(q)
    continue_waking(q)
    end_backoffs(q)
    local head = end_retention(q)
    remove_unblocked(q)
    if head and head.c < q.retained_from and q.pinned_before == 0 then continue_trimming(q) end
    local freed = redis.call('ZRANGEBYSCORE', key_for.dead_letters(key), '(0', text_of(q.now), 'LIMIT', '0',
        text_of(DUE_PER_CALL))
    for _, place in ipairs(freed) do
        redis.call('ZADD', key_for.dead_letters(key), '0', place)
        q.dead = true
    end
    if q.once then
        local old = redis.call('ZRANGEBYSCORE', key_for.settled_times(key), '-inf', text_of(q.now - SETTLED_MS),
            'LIMIT', '0', text_of(DUE_PER_CALL))
        bulk('HDEL', key_for.settled_leases(key), old)
        bulk('ZREM', key_for.settled_times(key), old)
        by(q, first_score(key_for.settled_times(key), '-inf') + SETTLED_MS)
    end
    if q.pinned_before > 0 then end_pins(q) end
    local deadline = first_score(key_for.deadlines(key), '-inf')
    by(q, deadline > limit and deadline <= q.now and q.now + outages.RECHECK_MS or deadline)
    by(q, first_score(key_for.delayed(key), '-inf'))
    by(q, first_score(key_for.blocked_keys(key), '-inf'))
    by(q, first_score(key_for.dead_letters(key), '(0'))
    if head then by(q, head.ms + q.retention + q.ahead) end
    -- Every node that was told the earlier time comes by itself and learns this one.
    q.announced_due = q.due
end

return {
    advance = advance,
    fail = fail,
    forget_entry = forget_entry,
    is_kept = is_kept,
    is_trimmed = is_trimmed,
    put_back = put_back,
    remove_acked_late = remove_acked_late,
    withdraw = withdraw,
}
