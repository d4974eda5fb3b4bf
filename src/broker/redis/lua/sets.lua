-- Sets of messages.
-- A set of a chunk's messages: from index `lo` to `hi`, all of them, or those with a bit in the string `bm` (from index 0).

local band = bit.band
local byte = string.byte
local char = string.char
local concat = table.concat
local floor = math.floor
local max = math.max
local min = math.min

-- For each value of a byte: the number of bits that are set, the lowest of them, and the highest.
local POP, LOW, HIGH = { [0] = 0 }, {}, {}
for value = 1, 255 do
    local half = floor(value / 2)
    POP[value] = POP[half] + value % 2
    LOW[value] = value % 2 == 1 and 0 or LOW[half] + 1
    HIGH[value] = (HIGH[half] or -1) + 1
end

local function range_byte(set, at)
    local first, last = at * 8, at * 8 + 7
    if last < set.lo or first > set.hi then return 0 end
    local mask = 255
    if first < set.lo then mask = band(bit.lshift(mask, set.lo - first), 255) end
    if last > set.hi then mask = band(mask, bit.rshift(255, last - set.hi)) end
    return mask
end

-- From the values of bytes, of which those from `first` to `last` may be other than 0.
local function from_bytes(bytes, first, last)
    local count, lo, hi = 0, nil, nil
    for at = first, last do
        local value = bytes[at] or 0
        if value > 0 then
            count = count + POP[value]
            lo = lo or at * 8 + LOW[value]
            hi = at * 8 + HIGH[value]
        else
            bytes[at] = 0
        end
    end
    if count == 0 then return nil end
    local bm
    if count ~= hi - lo + 1 then
        local text, at, stop = { string.rep('\0', first) }, first, floor(hi / 8)
        while at <= stop do
            text[#text + 1] = char(unpack(bytes, at, min(at + 999, stop)))
            at = at + 1000
        end
        bm = concat(text)
    end
    return { lo = lo, hi = hi, bm = bm, count = count }
end

-- Answers what of `a` is also in `b`, and what is not; nil stands for nothing.
local function split(a, b)
    if b.lo > a.hi or b.hi < a.lo then return nil, a end
    if a.lo == b.lo and a.hi == b.hi and a.bm == b.bm then return a, nil end
    if not b.bm and b.lo <= a.lo and b.hi >= a.hi then return a, nil end
    local both, rest = {}, {}
    local first, last = floor(a.lo / 8), floor(a.hi / 8)
    for at = first, last do
        local x = a.bm and (byte(a.bm, at + 1) or 0) or range_byte(a, at)
        local z = x > 0 and band(x, b.bm and (byte(b.bm, at + 1) or 0) or range_byte(b, at)) or 0
        both[at] = z
        rest[at] = x - z
    end
    return from_bytes(both, first, last), from_bytes(rest, first, last)
end

-- What of `a` is not in `b`. Either can be nil.
local function without(a, b)
    if not (a and b) then return a end

    local _, rest = split(a, b)
    return rest
end

local function set_byte(set, at)
    return set.bm and (byte(set.bm, at + 1) or 0) or range_byte(set, at)
end

local function join(a, b)
    local bytes, first, last = {}, floor(min(a.lo, b.lo) / 8), floor(max(a.hi, b.hi) / 8)
    for at = first, last do bytes[at] = bit.bor(set_byte(a, at), set_byte(b, at)) end
    return from_bytes(bytes, first, last)
end

-- The same, but either set can be nil.
local function union(a, b)
    return a and b and join(a, b) or a or b
end

local function from_marks(marks, lo, hi)
    local bytes = {}
    for index in pairs(marks) do
        local at = floor(index / 8)
        bytes[at] = (bytes[at] or 0) + 2 ^ (index % 8)
    end
    return from_bytes(bytes, floor(lo / 8), floor(hi / 8))
end

local function each(set, visit)
    if not set.bm then
        for index = set.lo, set.hi do visit(index) end
        return
    end
    for at = floor(set.lo / 8), floor(set.hi / 8) do
        local value, index = byte(set.bm, at + 1) or 0, at * 8
        while value > 0 do
            local low = LOW[value]
            visit(index + low)
            value = value - 2 ^ low
        end
    end
end

-- Lists the sequences of a set of the chunk `c`.
local function sequences_of(c, set)
    local list, size = {}, 0
    each(set, function(index)
        size = size + 1
        list[size] = c + index
    end)
    return list
end

local function has(set, index)
    if index < set.lo or index > set.hi then return false end
    if not set.bm then return true end
    return floor((byte(set.bm, floor(index / 8) + 1) or 0) / 2 ^ (index % 8)) % 2 == 1
end

-- A packed set: `lo`, `hi`, and the length of `bm`, which follows. Records that end with a set append these to their own format.
local SET = '<I2I2I2c0'

-- The values to pack with SET.
local function values_of(set)
    local bm = set.bm or ''
    return set.lo, set.hi, #bm, bm
end

local function pack_set(set)
    return struct.pack(SET, values_of(set))
end

-- The set with the values that SET has read.
local function set_of(lo, hi, bm)
    if bm == '' then return { lo = lo, hi = hi, count = hi - lo + 1 } end
    return { lo = lo, hi = hi, bm = bm }
end

-- Returns the set, and the position after it.
local function unpack_set(text, at)
    local lo, hi, bm, after = struct.unpack(SET, text, at)
    return set_of(lo, hi, bm), after
end

-- How many messages a set has. Most that are read are not asked for it.
local function size_of(set)
    if not set.count then
        local count = 0
        for at = floor(set.lo / 8) + 1, #set.bm do count = count + POP[byte(set.bm, at)] end
        set.count = count
    end
    return set.count
end

return {
    SET = SET,
    each = each,
    from_marks = from_marks,
    has = has,
    join = join,
    pack_set = pack_set,
    sequences_of = sequences_of,
    set_of = set_of,
    size_of = size_of,
    split = split,
    union = union,
    unpack_set = unpack_set,
    values_of = values_of,
    without = without,
}
