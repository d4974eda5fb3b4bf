//! Limits the number of long requests, so that no project can take them all.

use parking_lot::Mutex;

use crate::admin::access::Access;

pub(crate) struct Slots {
    capacity: usize,
    /// The project of each open request.
    taken: Mutex<Vec<String>>,
}

/// Frees the slot when it is dropped.
pub(crate) struct Slot {
    slots: &'static Slots,
    project: String,
}

impl Slots {
    pub const fn new(capacity: usize) -> Self {
        Self { capacity, taken: Mutex::new(Vec::new()) }
    }

    /// A team gets a slot only while its project has fewer than are free. An administrator gets any free one.
    pub fn take(&'static self, access: &Access, project: &str) -> Option<Slot> {
        let is_team = !access.sees_installation();
        let mut taken = self.taken.lock();

        let held = taken.iter().filter(|other| is_team && *other == project).count();
        if held >= self.capacity - taken.len() {
            return None;
        }

        taken.push(project.to_owned());
        Some(Slot { slots: self, project: project.to_owned() })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut taken = self.slots.taken.lock();
        if let Some(index) = taken.iter().position(|project| *project == self.project) {
            taken.swap_remove(index);
        }
    }
}
