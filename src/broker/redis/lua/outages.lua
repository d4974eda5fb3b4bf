-- Spares the leases that an outage would end. src/broker/common/outages.rs explains the rules.
--
-- A call's header ends with what its node knows, and then the length of that.

local text_of = require('common').text_of
local key_for = require('keys')
local is_read = require('unread').is_read
local mark_read = require('unread').mark_read

local floor = math.floor
local max = math.max
local min = math.min

-- As in src/broker/engine/session.rs.
local NODE_SESSION, NODE_SESSIONS = 0xa5c, 1048576
-- As in src/broker/common/outages.rs.
local SKEW_MS = 10000
-- While a shard of a Cluster is down, every node is in doubt. The other shards keep their leases only this long.
local MAX_DOUBT_MS = 30000
-- How often a queue whose leases are kept in doubt is looked at.
local RECHECK_MS = 250
-- After a longer pause between those looks, the queue itself may have been unreachable.
local MAX_PAUSE_MS = 5000

local last_header, last_service

-- Returns nil if the node does not look for outages.
local function service_of(q)
    local header = q.header
    if header == last_header then return last_service end

    local length = struct.unpack('<I2', header, #header - 1)
    local service
    if length > 0 then
        local served, certain_until, max_life, at = struct.unpack('<I8I8I8', header, #header - 1 - length)
        service = { served = served, certain_until = certain_until, max_life = max_life }
        while at < #header - 1 do
            local outage = {}
            outage.began, outage.ended, outage.grace_end, at = struct.unpack('<I8I8I8', header, at)
            service[#service + 1] = outage
        end
    end
    last_header, last_service = header, service
    return service
end

-- The time after which an outage may have begun, if the node is in doubt.
local function doubt_since(q)
    local service = service_of(q)
    return service and q.now - q.ahead > service.certain_until and service.served
end

-- The time up to which this call may expire leases. Unlike the other engines, this one leaves the later ones as they are.
local function expiry_limit(q)
    local since = doubt_since(q)
    if not since then return q.now end

    local kept = redis.call('ZRANGEBYSCORE', key_for.deadlines(q.key), '(' .. text_of(since), text_of(q.now), 'LIMIT', '0', '1')
    if not kept[1] then return q.now end

    local first, latest = string.match(redis.call('HGET', q.key, 'od') or '', '^(%d+) (%d+)$')
    first = latest and q.now - latest <= MAX_PAUSE_MS and tonumber(first) or q.now
    redis.call('HSET', q.key, 'od', text_of(first) .. ' ' .. text_of(q.now))
    return q.now - first < MAX_DOUBT_MS and since or q.now
end

local function deadline_for(service, lease, at)
    if service.max_life > 0 then at = min(at, lease.at + service.max_life) end
    return is_read(lease) and mark_read(lease, at) or at - (at - lease.at) % 1000
end

-- The new deadline of a lease that is due to expire, or nil if it does expire.
local function grace_of(q, lease)
    local service = service_of(q)
    if not service or not service[1] then return nil end
    if floor(struct.unpack('<I4', lease.session, 5) / NODE_SESSIONS) == NODE_SESSION then return nil end

    local spared = 0
    for _, outage in ipairs(service) do
        if lease.at < outage.ended and outage.ended <= q.now + SKEW_MS then
            local deadline = deadline_for(service, lease, outage.grace_end)
            if deadline == lease.deadline then return nil end
            if lease.deadline > outage.began then spared = deadline end
        end
    end
    return spared > max(q.now, lease.deadline) and spared or nil
end

-- Whether a lease may go on although its deadline has passed.
local function may_be_spared(q, lease)
    local since = doubt_since(q)
    return since and lease.deadline > since or grace_of(q, lease) ~= nil
end

return {
    RECHECK_MS = RECHECK_MS,
    expiry_limit = expiry_limit,
    grace_of = grace_of,
    may_be_spared = may_be_spared,
}
