//! Lets a denied host end its own denial without giving up its ticket (acknowledgement, rule 1).
//!
//! The host withdraws by putting a placeholder into its ticket, so the engine sees it detach. It returns when the engine no
//! longer denies it. The ticket records the progress across crashes, and keeps other hosts out meanwhile.
//!
//! *Invariant.* A host withdraws only after its old device is gone.

use crate::nqn::LOCAL_HOST;
use crate::volume_attachment::TicketParameters;

/// The start of the NQN that stands in for a host that has withdrawn. The host's own NQN follows.
pub const PLACEHOLDER_PREFIX: &str = "nqn.2026-11.io.addax:detaching:";

/// Replaces a host in a ticket, and returns whether the ticket allowed it. The new host takes over the Secret, because
/// anyone could otherwise connect with its NQN.
pub fn replace_host(parameters: &mut TicketParameters, old: &str, new: &str) -> bool {
    let Some(host) = parameters.allowed_hosts.iter_mut().find(|host| *host == old) else { return false };
    new.clone_into(host);
    if let Some(secret) = parameters.host_secrets.remove(old) {
        parameters.host_secrets.insert(new.to_owned(), secret);
    }
    true
}

/// Whether a ticket has the placeholder of a host.
pub fn is_withdrawn(parameters: &TicketParameters, host: &str) -> bool {
    parameters.allowed_hosts.iter().any(|entry| entry.strip_prefix(PLACEHOLDER_PREFIX) == Some(host))
}

/// Withdraws a host from its ticket if it `is_denied`, and otherwise puts it back. Returns whether the ticket has changed.
pub fn step(parameters: &mut TicketParameters, host: &str, is_denied: bool) -> bool {
    let placeholder = format!("{PLACEHOLDER_PREFIX}{host}");
    // A ticket implies the host of a node-local frontend instead of listing it.
    match (host == LOCAL_HOST, is_denied) {
        (false, true) => return replace_host(parameters, host, &placeholder),
        (false, false) => return replace_host(parameters, &placeholder, host),
        _ if is_denied == is_withdrawn(parameters, host) => return false,
        (true, true) => parameters.allowed_hosts.push(placeholder),
        (true, false) => parameters.allowed_hosts.retain(|entry| *entry != placeholder),
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_can_be_repeated_and_the_last_restores_the_ticket() {
        for (host, allowed_hosts) in [("host", vec!["host".to_owned()]), (LOCAL_HOST, Vec::new())] {
            let original = TicketParameters { allowed_hosts, ..TicketParameters::default() };
            let mut parameters = original.clone();
            for is_denied in [true, false] {
                assert!(step(&mut parameters, host, is_denied));
                assert!(!step(&mut parameters, host, is_denied));
                assert_eq!(is_withdrawn(&parameters, host), is_denied);
            }
            assert_eq!(parameters, original);
        }
    }
}
