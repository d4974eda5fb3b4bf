-- Tells read messages from unread ones by the length of their leases. src/broker/engine/unread.rs explains the rules.

local ceil = math.ceil
local min = math.min

local SECOND_MS = 1000

local function is_read(lease)
    return (lease.deadline - lease.at) % SECOND_MS ~= 0
end

-- The deadline to store for a client's extension. Leases expire to the millisecond here, so it moves to the next one.
local function mark_read(lease, deadline)
    return (deadline - lease.at) % SECOND_MS == 0 and deadline + 1 or deadline
end

-- The first deadline from `deadline` on that leaves the lease unread.
local function renewed(lease, deadline, max_life_ms)
    local length = ceil((deadline - lease.at) / SECOND_MS) * SECOND_MS
    return lease.at + (max_life_ms > 0 and min(length, max_life_ms) or length)
end

return {
    is_read = is_read,
    mark_read = mark_read,
    renewed = renewed,
}
