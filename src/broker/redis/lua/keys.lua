-- The names of keys and channels. keys.rs has those that a node uses, and says what each key holds.

local hex = require('common').hex

local function suffixed(suffix)
    return function(base) return base .. suffix end
end

local function by_name(infix)
    return function(base, name) return base .. infix .. name end
end

local function by_id(infix)
    return function(base, id) return base .. infix .. hex(id) end
end

local function node_channel(node)
    return 'gcp.node:' .. hex(node)
end

-- Unlike other channels, this one stays within the shard of a colocated queue.
local function shard_channel(queue, node)
    return node_channel(node) .. ':' .. string.match(queue, '%b{}')
end

return {
    node_channel = node_channel,
    shard_channel = shard_channel,

    -- Of a queue or a topic.
    index = suffixed(':cx'),
    payload = by_id(':p:'),
    permits = by_name(':pm:'),

    -- Of a queue.
    chunks = suffixed(':ch'),
    deadlines = suffixed(':ls'),
    retries = suffixed(':rt'),
    ready = suffixed(':rd'),
    delayed = suffixed(':dl'),
    woken = suffixed(':dw'),
    dead_letters = suffixed(':dd'),
    ordering_keys = suffixed(':ky'),
    free_keys = suffixed(':kf'),
    blocked_keys = suffixed(':kb'),
    gone = suffixed(':gm'),
    set_aside = suffixed(':mk'),
    settled_leases = suffixed(':sd'),
    settled_times = suffixed(':so'),
    waiting_nodes = suffixed(':wt'),
    clients = suffixed(':cl'),
    holders = suffixed(':pn'),
    seek_copies = suffixed(':sc'),
    late_publishes = suffixed(':sb'),
    -- Only a store of revision 5 or earlier can have this.
    last_puts = suffixed(':w'),
    unfinished_puts = suffixed(':dp'),
    line = by_id(':kl:'),
    offered_keys = by_id(':kw:'),
    plan = by_name(':sg:'),

    -- Of a seek's plan.
    plan_progress = suffixed(':s'),
    plan_index = suffixed(':x'),
    plan_gone = suffixed(':g'),
    plan_set_aside = suffixed(':m'),
    plan_unused = suffixed(':d'),
    plan_sequences = suffixed(':k'),
    plan_acks = suffixed(':a'),

    -- Of a topic.
    route = suffixed(':rt'),
    route_holds = suffixed(':rh'),
    snapshots = suffixed(':sns'),
    deduplication_records = suffixed(':dk'),
    deduplication_expiries = suffixed(':dx'),
    unfinished_ids = suffixed(':du'),
    unfinished_publishes = suffixed(':di'),
    shared_payload = by_id(':ps:'),
    payload_holders = by_id(':ph:'),
    snapshot = by_name(':sn:'),
    snapshot_lock = by_name(':sl:'),

    -- Of the catalog.
    CATALOG = 'gcp.catalog.{landline}',
    intents = suffixed(':i'),
    cleanups = suffixed(':c'),
    registry = suffixed(':q'),
    opening_effects = suffixed(':e'),
    placements = suffixed(':p'),
    bodies = by_name(':b:'),
    names = by_name(':n:'),
}
