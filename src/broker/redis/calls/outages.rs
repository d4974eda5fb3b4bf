//! What a call tells `lua/outages.lua`.

use crate::broker::common::outages::Knowledge;

/// Appends what the node knows to a call's header, and then the length of that.
pub(super) fn append(header: &mut Vec<u8>, knowledge: &Knowledge) {
    let start = header.len();
    let mut put = |numbers: [u64; 3]| header.extend(numbers.into_iter().flat_map(u64::to_le_bytes));
    match knowledge {
        Knowledge::Unwatched => {}
        // In doubt about every lease.
        Knowledge::Pending => put([0; 3]),
        Knowledge::Known(service) => {
            put([service.served_ms, service.certain_until_ms, service.max_life_ms]);
            service.outages.iter().for_each(|outage| put([outage.began_ms, outage.ended_ms, outage.grace_end_ms()]));
        }
    }

    let length = (header.len() - start) as u16;
    header.extend(length.to_le_bytes());
}
