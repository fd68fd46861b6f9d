//! Bugs that tests inject into the lanes, to show that the simulator detects them. They need the feature `injected-bugs`.

use std::rc::Rc;

use engine_reactor::Core;

use super::{IoSink, IoStatus};

/// A step that is skipped or performed too early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The home core completes a write that it has passed to a lane, without waiting for the lane.
    WriteCompletesAtHome,
    /// A lane submits I/O although it is not connected in the session of the home core.
    SessionIgnored,
    /// The buffer that a local replica has read into is not passed back.
    ExchangeDropped,
}

#[cfg(feature = "injected-bugs")]
thread_local! {
    static INJECTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

impl Bug {
    /// Injects the bug on this thread.
    #[cfg(feature = "injected-bugs")]
    pub fn plant(self) {
        INJECTED.set(Some(self));
    }

    #[inline]
    pub(crate) fn is_injected(self) -> bool {
        #[cfg(feature = "injected-bugs")]
        let injected = INJECTED.get();
        #[cfg(not(feature = "injected-bugs"))]
        let injected = None;
        injected == Some(self)
    }
}

/// Returns a sink that ignores completions.
pub(crate) fn ignoring_sink() -> Rc<dyn IoSink> {
    struct Ignoring;
    impl IoSink for Ignoring {
        fn io_done(self: Rc<Self>, _core: &Core, _tag: u64, _status: IoStatus) {}
    }
    Rc::new(Ignoring)
}
