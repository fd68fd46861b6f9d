//! The host's end of one transaction: [`negotiate`], [`reply`] and [`Replied::conclude`]. Each returns the next message
//! to send.

use crate::group::Exchange;
use crate::message::Message;
use crate::psk::Psk;
use crate::{Agreement, Challenge, Concatenation, Failure, Prover, Terms};

/// The first message of the transaction `id`.
#[must_use]
pub fn negotiate(terms: &Terms, id: u16) -> Vec<u8> {
    let hashes = terms.hashes().map(|hash| hash as u8).collect();
    let groups = terms.groups().map(|group| group as u8).collect();
    Message::Negotiate { concatenation: terms.concatenation, hashes, groups }.encode(id)
}

/// Responds to the controller's challenge.
///
/// # Errors
/// If the controller reports a failure, or its message is invalid or selects a hash or group that was not offered.
pub fn reply(terms: Terms, id: u16, received: &[u8]) -> Result<(Replied, Vec<u8>), Failure> {
    let Message::Challenge { hash, group, challenge: theirs, public } = Message::parse(received, id)? else {
        return Err(Failure::Message);
    };
    let hash = terms.hashes().find(|ours| *ours as u8 == hash).ok_or(Failure::Hash)?;
    let group = terms.groups().find(|ours| *ours as u8 == group).ok_or(Failure::Group)?;
    if theirs.value.len() != hash.bytes() {
        return Err(Failure::Payload);
    }
    let exchange = Exchange::new(group)?;
    let agreement = Agreement::new(id, hash, &exchange.shared(&public)?);
    let response = agreement.respond(&terms, Prover::Host, &theirs)?;
    let challenge = match (&terms.controller_secret, terms.concatenation) {
        (Some(_), _) => Some(Challenge::new(hash)?),
        (None, Concatenation::None) => None,
        (None, _) => Some(Challenge { sequence: 0, ..Challenge::new(hash)? }),
    };
    let generated = agreement.generate(&terms, &theirs, challenge.as_ref())?;
    let message = Message::Reply { response, challenge: challenge.clone(), public: exchange.public()? };
    Ok((
        Replied { terms, agreement, challenge: challenge.filter(Challenge::wants_response), generated },
        message.encode(id),
    ))
}

/// The message that reports to the controller why the host aborts.
#[must_use]
pub fn give_up(id: u16, why: Failure) -> Vec<u8> {
    Message::Failure2(why).encode(id)
}

/// A transaction that waits for the controller's result.
#[derive(Debug)]
pub struct Replied {
    terms: Terms,
    agreement: Agreement,
    challenge: Option<Challenge>,
    generated: Option<Psk>,
}

/// A transaction that has succeeded.
#[derive(Debug)]
pub struct Concluded {
    /// The last message, if the controller was challenged.
    pub last: Option<Vec<u8>>,
    /// The TLS pre-shared key, if one was requested.
    pub generated: Option<Psk>,
}

impl Replied {
    /// Processes the controller's result.
    ///
    /// # Errors
    /// If the controller reports a failure, or fails to authenticate itself.
    pub fn conclude(self, received: &[u8]) -> Result<Concluded, Failure> {
        let id = self.agreement.transaction;
        let Message::Success1 { response, .. } = Message::parse(received, id)? else { return Err(Failure::Message) };
        if let Some(challenge) = &self.challenge {
            self.agreement.check(&self.terms, Prover::Controller, challenge, &response.unwrap_or_default())?;
        }
        Ok(Concluded { last: self.challenge.map(|_| Message::Success2.encode(id)), generated: self.generated })
    }
}
