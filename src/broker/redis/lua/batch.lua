-- Runs the calls that connection/combining.rs has combined. They share one reading of the clock.

local ZERO = require('common').ZERO
local clock = require('common').clock

local sub = string.sub

-- `args` has each call's number of words, followed by those: `FCALL NAME_HASH KEY_COUNT KEY... HEADER ARGUMENT...`. `callbacks`
-- has the functions by name. They return their errors, so one that fails does not affect the others.
local function run(args, callbacks)
    local now = struct.pack('<i8', clock(0))
    local results = {}
    -- Most calls have the function and the header of the one before them.
    local name, callback, header, timed_header
    local at = 1
    while at <= #args do
        local last, first = at + args[at], at + 4 + args[at + 3]
        if args[at + 2] ~= name then name, callback = args[at + 2], callbacks[string.match(args[at + 2], '^(.*)_')] end
        if args[first] ~= header then
            header = args[first]
            timed_header = sub(header, 1, 8) == ZERO and now .. sub(header, 9) or header
        end

        results[#results + 1] = callback({ unpack(args, at + 4, first - 1) }, { timed_header, unpack(args, first + 1, last) })
        at = last + 1
    end
    return results
end

return { run = run }
