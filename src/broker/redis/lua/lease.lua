-- The lease function. Its request and response are `Lease` and `Share` in calls/lease.rs.

local on_queue = require('arguments').on_queue
local INFINITE = require('common').INFINITE
local handoff = require('handoff')
local available = require('notify').available
local register_waiting = require('notify').register_waiting
local respond = require('notify').respond
local PARKED_PER_CALL = require('pick').PARKED_PER_CALL
local lease_all = require('pick').lease_all
local new_pick = require('pick').new_pick
local restore_skipped = require('pick').restore_skipped
local flush_lists = require('queue').flush_lists
local add_leases = require('shares').add_leases
local encode_share = require('shares').encode_share
local advance = require('time').advance

local ceil = math.ceil
local max = math.max
local min = math.min

local functions = {}

-- Returns the attempts by sequence.
local function read_in_cooldown(text)
    local attempts = {}
    for at = 1, #text, 12 do
        local attempt, sequence = struct.unpack('<I4I8', text, at)
        attempts[sequence] = attempt
    end
    return attempts
end

-- Leases for one of `takers` sessions that share the available messages. `work` carries totals from one session to the next.
local function lease_for(q, demand, takers, work)
    local pick = new_pick(q, demand)
    pick.parked = work.parked
    pick.unreserved = demand.unreserved
    pick.max_per_line = demand.max_per_line
    if demand.run_length then
        pick.per_key = min(demand.run_length, pick.max_per_key)
        pick.max_per_line = min(demand.run_length, demand.max_per_line or INFINITE)
    end
    pick.in_cooldown = demand.in_cooldown and read_in_cooldown(demand.in_cooldown)
    flush_lists(q)

    -- With ordering, `lease_all` shares out keys instead of messages.
    if pick.left > 1 then pick.takers = takers end
    if pick.takers > 1 and not q.ordered then
        work.available = work.available or available(q)
        pick.left = min(pick.left, max(ceil(work.available / pick.takers), 1))
    end

    if pick.left > 0 then lease_all(q, pick) end
    if pick.skipped then restore_skipped(q, pick) end
    if pick.count > 0 then add_leases(q, pick) end

    if work.available then work.available = work.available - pick.count end
    work.parked = pick.parked
    return pick
end

-- Whether a stream has capacity left and would get nothing by asking again.
local function is_drained(q, demand, pick)
    if not (demand.waits and demand.is_stream) or q.detached then return false end
    if pick.count >= demand.max_messages or pick.bytes >= demand.max_bytes then return false end
    if q.ordered then return q.unacked <= q.out end
    return available(q) == 0
end

functions.landline_lease = on_queue({
    'record_version:number',
    'other_waiting:number',
    'has_idle_other:boolean',
    'latest_standing:number',
    'claimed_chunk:number',
    'claimed_lease:number',
    'next_standing:number',
    { 'demands',
        'session',
        'max_messages:number',
        'max_bytes:number',
        'deadline_ms:number',
        'max_inflight:number',
        'waits:boolean',
        'is_stream:boolean',
        'per_key:number',
        'unreserved:number',
        'max_per_line:number',
        'run_length:number',
        'max_per_key:number',
        'has_key_windows:boolean',
        'in_cooldown:optional',
    },
}, function(q, request)
    if request.record_version > 0 and request.record_version < q.version then return redis.error_reply('LLSTALE record') end

    q.used = q.now
    advance(q)
    if request.latest_standing then handoff.withdraw(q, request.latest_standing, request.claimed_chunk, request.claimed_lease) end

    local count = #request.demands
    local takers = request.other_waiting + q.waiting + count
    local work = { parked = 0, available = nil }
    local picks = {}
    local offering = false
    local node_waits = request.has_idle_other
    for at, demand in ipairs(request.demands) do
        local pick = lease_for(q, demand, takers - at + 1, work)
        picks[at] = pick
        offering = offering or pick.count > 0 or pick.skipped ~= nil
        node_waits = node_waits or (demand.waits and pick.count == 0 and not pick.skipped)
    end

    local last = picks[count]
    last.drained = is_drained(q, request.demands[count], last)
    if last.drained and request.next_standing then
        handoff.register(q, request.demands[count], last, request.next_standing, request.record_version)
    end
    if node_waits or last.drained then register_waiting(q) end
    -- The search stopped early, so there may be more messages.
    if work.parked >= PARKED_PER_CALL then q.available = true end

    local shares = {}
    for at, pick in ipairs(picks) do shares[at] = encode_share(q, pick, count == 1) end
    return respond(q, offering, shares)
end)

return { functions = functions }
