-- A queue's statistics.

local on_queue = require('arguments').on_queue
local DUE_PER_CALL = require('common').DUE_PER_CALL
local INFINITE = require('common').INFINITE
local MANY_CHUNKS = require('common').MANY_CHUNKS
local text_of = require('common').text_of
local deferring = require('defer')
local key_for = require('keys')
local mask_of = require('masks').mask_of
local respond = require('notify').respond
local respond_unchanged = require('notify').respond_unchanged
local write_back = require('notify').write_back
local CHUNK = require('queue').CHUNK
local DROPPING_LINES = require('queue').DROPPING_LINES
local read_entry = require('queue').read_entry
local advance = require('time').advance

local max = math.max
local min = math.min

local functions = {}

-- With many chunks, the index tells the oldest one. Where acknowledged entries are retained, the result may then be too early.
local function oldest_of_many(q)
    local e
    for _, row in ipairs(redis.call('XRANGE', key_for.index(q.key), '-', '+', 'COUNT', text_of(DUE_PER_CALL))) do
        e = read_entry(row)
        if redis.call('HEXISTS', key_for.chunks(q.key), text_of(e.c)) == 1 then return e.ms end
    end
    return e and deferring.read(q, 'du') + deferring.read(q, 'dk') > 0 and e.ms
end

local function oldest_unacked(q)
    if q.unacked == 0 then return 0 end

    local first = q.unacked > MANY_CHUNKS and redis.call('HLEN', key_for.chunks(q.key)) > MANY_CHUNKS and oldest_of_many(q)
    if first then return first end
    first = INFINITE
    for _, text in ipairs(redis.call('HVALS', key_for.chunks(q.key))) do
        local _, _, _, _, ms = struct.unpack(CHUNK, text)
        first = min(first, ms)
    end
    local from = q.cur
    local passed = 0
    while first == INFINITE or from == q.cur do
        local rows = redis.call('XRANGE', key_for.index(q.key), text_of(from), '+', 'COUNT', '10')
        for _, row in ipairs(rows) do
            local e = read_entry(row)
            from = e.c + e.n
            -- A seek can leave any number of masked entries, so this result may be too early as well.
            passed = passed + 1
            local mask = passed < MANY_CHUNKS and mask_of(q, e.c)
            if not mask or not (mask.lo == 0 and mask.hi >= e.n - 1 and not mask.bm) then return min(first, e.ms) end
        end
        if #rows < 10 then break end
    end
    return first == INFINITE and 0 or first
end

functions.landline_stats = on_queue({}, function(q)
    local is_due = q.now >= q.due or q.seen > q.operation
    advance(q)
    write_back(q)

    local all_delayed = redis.call('ZCARD', key_for.delayed(q.key))
    local all_blocked = q.ordered and redis.call('ZCARD', key_for.blocked_keys(q.key)) or 0
    local delayed, blocked, scheduled = deferring.stats(q, all_delayed, all_blocked)
    local oldest = oldest_unacked(q)
    local outstanding = q.out == DROPPING_LINES and 0 or q.out - q.acked_early
    local dead_letters = redis.call('ZCARD', key_for.dead_letters(q.key))
    local retained_acked = q.retain and max(q.stored - q.unacked, 0) or 0

    local counts = { q.unacked, q.bytes, oldest > 0 and oldest, outstanding, delayed, blocked, dead_letters, retained_acked,
        q.used, scheduled, q.cur + q.skip, q.next_seq, q.retention, q.due <= q.now, q.retain, q.barrier }
    if is_due then return respond(q, false, unpack(counts)) end
    return respond_unchanged(q, unpack(counts))
end)

return { functions = functions }
