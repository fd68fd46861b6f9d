//! Namespace masking: a namespace that is added with `no_auto_visible` is visible only to the hosts on its list.
//!
//! *Invariants.* To any other host the namespace is inactive, for admin and I/O commands alike. A host is reported
//! removed from the list only after all its I/O to the namespace has completed on every core.
//!
//! *Failures.* If that I/O does not complete within [`DRAIN_NS`], the caller gets an error and the host stays removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use nvme_wire::Nqn;

use super::controller::Controller;
use super::poll_group;
use super::subsystem::{DRAIN_NS, Namespace, Subsystem, SubsystemError};
use crate::reactor::Core;
use crate::reactor::driver::NANOS_PER_MS;

/// The hosts that can use a namespace.
#[derive(Debug, Clone, Default)]
pub enum Visibility {
    #[default]
    All,
    /// Only the hosts with these NQNs.
    Hosts(Arc<BTreeSet<String>>),
}

impl Visibility {
    /// Whether the host with this NQN can use the namespace.
    #[inline]
    #[must_use]
    pub fn includes(&self, host: &str) -> bool {
        match self {
            Self::All => true,
            Self::Hosts(hosts) => is_listed(hosts, host),
        }
    }
}

/// Keeps the search out of the I/O path of namespaces without masking.
#[cold]
#[inline(never)]
fn is_listed(hosts: &BTreeSet<String>, host: &str) -> bool {
    hosts.contains(host)
}

impl Controller {
    /// Calls `read` with the namespaces that are visible to the controller's host, keyed by NSID.
    pub fn with_namespaces<T>(&self, read: impl FnOnce(&BTreeMap<u32, &Namespace>) -> T) -> T {
        self.subsystem.with_namespaces(|all| {
            let visible = all.values().filter(|namespace| namespace.visibility.includes(self.host()));
            read(&visible.map(|namespace| (namespace.nsid, namespace)).collect())
        })
    }

    /// Calls `read` with a namespace, if it exists and is visible to the controller's host.
    pub fn with_namespace<T>(&self, nsid: u32, read: impl FnOnce(&Namespace) -> T) -> Option<T> {
        self.subsystem.with_namespaces(|all| all.get(&nsid).filter(|n| n.visibility.includes(self.host())).map(read))
    }
}

impl Subsystem {
    /// Adds a host to the list of a masked namespace, or removes it. Resolves when every core has applied the change.
    pub async fn set_visible(&self, core: &Core, nsid: u32, host: &Nqn, visible: bool) -> Result<(), SubsystemError> {
        let id = self.id;
        let host = host.as_str();
        let (changed, visibility) = {
            let mut namespaces = self.namespaces.borrow_mut();
            let namespace = namespaces.get_mut(&nsid).ok_or(SubsystemError::NoNamespace(nsid))?;
            let Visibility::Hosts(hosts) = &mut namespace.visibility else {
                return Err(SubsystemError::NotMasked(nsid));
            };
            let hosts = Arc::make_mut(hosts);
            (if visible { hosts.insert(host.to_owned()) } else { hosts.remove(host) }, namespace.visibility.clone())
        };
        let calls = core.data_cores().into_iter().map(|to| {
            let visibility = visibility.clone();
            core.call_async(to, move |core| poll_group::set_visibility(core, id, nsid, visibility))
        });
        let drained = core.timeout(DRAIN_NS, join_all(calls)).await;
        for controller in self.controllers().iter().filter(|controller| changed && controller.host() == host) {
            controller.namespace_changed(core, nsid);
        }
        drained.map(drop).ok_or(SubsystemError::DrainTimeout(DRAIN_NS / NANOS_PER_MS))
    }
}
