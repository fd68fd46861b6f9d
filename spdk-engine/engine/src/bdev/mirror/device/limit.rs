//! Passes a mirror's share of the node's rebuild rate limit to its state machine.

use std::rc::Rc;

use engine_reactor::Core;
use mirror_core::Input;

use super::Device;

impl Device {
    /// Updates the share for each copy window, because other rebuilds may have started or ended since the previous one.
    pub(super) fn update_share(self: &Rc<Self>, core: &Core) {
        if let Some(bytes_per_s) = self.share.changed_share() {
            let device = Rc::clone(self);
            core.defer(move |core| device.input(core, Input::CopyLimit { bytes_per_s }));
        }
    }

    /// Updates whether this mirror counts as rebuilding. Called when a rebuild or a scrub starts or ends.
    pub(super) fn count_rebuilds(&self) {
        let rebuilds = self.legs.borrow().values().any(|leg| leg.state == engine_rpc::LegState::Rebuilding);
        let rebuilds = rebuilds || self.machine.borrow().is_scrubbing();
        self.share.set_rebuilding(rebuilds);
    }
}
