-- The index that a seek builds (plan.lua). Consumers continue meanwhile, so their acks are applied to it too, unless the seek
-- restores acknowledged messages of that age.
--
-- A plan's keys, all named after its list, expire with it:
--   (list)  what to do, one step an entry         :x  the new index              :g, :m  its masks
--   :s      how far it is                         :d  payloads that the new index does not need
--   :k      new sequences by old sequence         :a  acks of entries that are not in `:k`

local text_of = require('common').text_of
local key_for = require('keys')
local read_mask = require('masks').read_mask
local unmasked = require('masks').unmasked
local payloads = require('payloads')
local PIN_MS = require('pins').PIN_MS
local renew_plan = require('pins').renew_plan
local running_plan = require('pins').running_plan
local ENTRY = require('queue').ENTRY
local drop = require('queue').drop
local read_entry = require('queue').read_entry
local pack_set = require('sets').pack_set
local union = require('sets').union

local floor = math.floor
local max = math.max

local PROGRESS = '<I8I8I8I8I8I8I8I8I8I8I8'

local function read_plan(plan)
    local text = redis.call('GET', key_for.plan_progress(plan))
    if not text then return nil end

    local p = { name = plan }
    p.first, p.cursor, p.next_seq, p.total, p.stored, p.unacked, p.bytes, p.masked, p.holes, p.caught, p.restore_from_ms =
        struct.unpack(PROGRESS, text)
    return p
end

local function write_plan(p)
    redis.call('SET', key_for.plan_progress(p.name), struct.pack(PROGRESS, p.first, p.cursor, p.next_seq, p.total, p.stored,
        p.unacked, p.bytes, p.masked, p.holes, p.caught, p.restore_from_ms))
    renew_plan(p.name)
end

local function get_set(hash, c)
    local text = redis.call('HGET', hash, text_of(c))
    return text and read_mask(text)
end

local function remove_placed(p, e)
    redis.call('XDEL', key_for.plan_index(p.name), text_of(e.c) .. '-0')
    redis.call('HDEL', key_for.plan_gone(p.name), text_of(e.c))
    redis.call('RPUSH', key_for.plan_unused(p.name), payloads.to_item(e))
    p.stored = p.stored - e.n
    p.holes = max(p.holes, e.c + e.n)
end

-- `c` is a sequence of the new index.
local function acknowledge_placed(q, p, c, set)
    local row = redis.call('XRANGE', key_for.plan_index(p.name), text_of(c), text_of(c))[1]
    if not row then return end

    local e = read_entry(row)
    local gone = get_set(key_for.plan_gone(p.name), c)
    local aside = get_set(key_for.plan_set_aside(p.name), c)
    local mask = union(gone, aside)
    local before = unmasked(e, mask)
    local after = unmasked(e, union(mask, set))
    drop(p, { unacked = before, n = e.n, bytes = e.bytes }, before - after)

    if q.retain then
        redis.call('HSET', key_for.plan_set_aside(p.name), text_of(c), pack_set(union(aside, set)))
    elseif after > 0 then
        redis.call('HSET', key_for.plan_gone(p.name), text_of(c), pack_set(union(gone, set)))
    else
        return remove_placed(p, e)
    end
    p.masked = max(p.masked, c)
end

-- Puts an entry at the end of the new index.
local function place_entry(q, p, e)
    local c = p.next_seq
    p.next_seq = c + e.n
    e.before = p.total
    p.total = p.total + e.bytes
    p.stored = p.stored + e.n
    if e.aside then redis.call('HSET', key_for.plan_set_aside(p.name), text_of(c), pack_set(e.aside)) end
    if e.gone then redis.call('HSET', key_for.plan_gone(p.name), text_of(c), pack_set(e.gone)) end
    local mask = union(e.aside, e.gone)
    if mask then p.masked = max(p.masked, c) end
    local unacked = unmasked(e, mask)
    p.unacked = p.unacked + unacked
    if p.unacked == 0 then p.cursor = p.next_seq end
    p.bytes = p.bytes + floor(e.bytes * unacked / e.n)
    redis.call('XADD', key_for.plan_index(p.name), text_of(c) .. '-0', 'd',
        struct.pack(ENTRY, e.payload, e.n, e.bytes, e.ms, e.id, e.flags, e.before, #e.keys) .. e.keys)

    -- A copy has no sequence in the index in use.
    if not e.c or e.ms >= p.restore_from_ms then return end
    redis.call('HSET', key_for.plan_sequences(p.name), text_of(e.c), text_of(c))

    local acked = get_set(key_for.plan_acks(p.name), e.c)
    if acked then acknowledge_placed(q, p, c, acked) end
end

-- Repeats an ack for the seek in progress, if there is one. `c` is a sequence of the index in use.
local function acknowledge_in_plan(q, c, set)
    local plan = running_plan(q)
    if not plan then return end

    local placed = redis.call('HGET', key_for.plan_sequences(plan), text_of(c))
    local p = placed and read_plan(plan)
    if p then
        acknowledge_placed(q, p, tonumber(placed), set)
        return write_plan(p)
    end

    local acks = key_for.plan_acks(plan)
    redis.call('HSET', acks, text_of(c), pack_set(union(get_set(acks, c), set)))
    redis.call('PEXPIRE', acks, text_of(PIN_MS))
end

return {
    acknowledge_in_plan = acknowledge_in_plan,
    place_entry = place_entry,
    read_plan = read_plan,
    write_plan = write_plan,
}
