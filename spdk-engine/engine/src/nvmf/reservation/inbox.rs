//! The reservation notifications of one controller (Base 2.0, 5.16.1.24), oldest first. When the queue is full, further
//! notifications are only counted.

use std::collections::{BTreeMap, VecDeque};

use nvme_wire::features::ReservationMask;
use nvme_wire::reservation::NotificationLog;

const PAGES_MAX: usize = 255;

#[derive(Debug, Default)]
pub struct Inbox {
    /// The host's notification mask for each namespace.
    pub masks: BTreeMap<u32, u32>,
    pages: VecDeque<NotificationLog>,
    count: u64,
}

impl Inbox {
    /// Queues a notification. Returns false if the host has masked it.
    pub fn put(&mut self, nsid: u32, kind: u8) -> bool {
        if self.masks.get(&nsid).is_some_and(|mask| ReservationMask(*mask).silences(kind)) {
            return false;
        }
        self.count += 1;
        if self.pages.len() < PAGES_MAX {
            self.pages.push_back(NotificationLog { count: self.count, kind, available: 0, nsid });
        }
        true
    }

    pub fn take(&mut self) -> NotificationLog {
        let page = self.pages.pop_front().unwrap_or_default();
        NotificationLog { available: self.pages.len() as u8, ..page }
    }
}
