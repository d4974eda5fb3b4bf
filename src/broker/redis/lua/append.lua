-- Adds chunks to a queue.

local text_of = require('common').text_of
local payloads = require('payloads')
local seal_bytes = require('pick').seal_bytes
local TIMED_LEASES = require('queue').TIMED_LEASES
local advance_leases_to = require('queue').advance_leases_to
local by = require('queue').by
local write_entry = require('queue').write_entry

-- Takes a chunk into a queue. Its payload was written before.
local function enqueue(q, e)
    if q.detached then
        payloads.release(q, { e })
        return
    end
    advance_leases_to(q, e.ms)
    e.c, e.name, e.before, e.flags = q.next_seq, text_of(q.next_seq), q.total, bit.bor(e.flags, TIMED_LEASES)
    q.next_seq = q.next_seq + e.n
    q.total = q.total + e.bytes
    q.stored = q.stored + e.n
    q.unacked = q.unacked + e.n
    q.bytes = q.bytes + e.bytes
    q.available = true
    write_entry(q, e)
    by(q, e.ms + q.retention)
end

-- What a chunk is, as the caller sends it: payload id, count, bytes without the seals, flags, ordering keys.
local function read_part(text)
    local payload, n, raw, flags, keys = struct.unpack('<c8I2I4I1I2c0', text)
    return { payload = payload, n = n, raw = raw, flags = flags, id = 0, ms = 0, bytes = 0, before = 0, keys = keys }
end

local function complete(e, id, ms)
    e.id, e.ms = id, ms
    e.bytes = e.raw + e.n * seal_bytes(e)
end

return {
    complete = complete,
    enqueue = enqueue,
    read_part = read_part,
}
