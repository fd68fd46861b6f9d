//! The controller's end of one transaction. It consumes the messages of Authentication Send and produces those of
//! Authentication Receive. From the algorithms that both ends allow, it chooses the strongest hash, and the smallest
//! group with at least 128 bits of strength. An out-of-order message fails the transaction permanently.
//!
//! # Example
//! The host sends Negotiate (`New` to `Challenged`), and fetches the Challenge. Its Reply has the right response and a
//! challenge of its own (`Responded`), so Success1 carries the controller's response. The host sends Success2, and the
//! transaction is `Over` with success. A wrong response would have ended it with Failure1.

use crate::group::{Exchange, Group};
use crate::message::{self, Message};
use crate::psk::Psk;
use crate::{Agreement, Challenge, Concatenation, Failure, Hash, Prover, Terms};

/// One transaction.
pub struct Transaction {
    terms: Terms,
    id: u16,
    state: TransactionState,
    /// The next message for the host to fetch.
    outbox: Option<Message>,
    generated: Option<Psk>,
}

enum TransactionState {
    New,
    Challenged {
        hash: Hash,
        group: Group,
        challenge: Challenge,
        exchange: Exchange,
    },
    /// The host has yet to confirm that it has authenticated the controller.
    Responded,
    Over(Result<(), Failure>),
}

impl Transaction {
    /// Creates a transaction that waits for the host's first message.
    #[must_use]
    pub fn new(terms: Terms) -> Self {
        Self { terms, id: 0, state: TransactionState::New, outbox: None, generated: None }
    }

    /// Processes a message from the host.
    pub fn take(&mut self, bytes: &[u8]) {
        if matches!(self.state, TransactionState::New) {
            self.id = message::transaction(bytes);
        }
        let next = Message::parse(bytes, self.id).and_then(|message| self.next(message));
        (self.state, self.outbox) =
            next.unwrap_or_else(|why| (TransactionState::Over(Err(why)), Some(Message::Failure1(why))));
    }

    /// The group in which [`Self::take`] would exponentiate for this message, which determines its cost; the null group if it would not.
    #[must_use]
    pub fn group_for(&self, bytes: &[u8]) -> Group {
        match (&self.state, Message::parse(bytes, message::transaction(bytes))) {
            (TransactionState::New, Ok(Message::Negotiate { groups, .. })) => {
                self.choose_group(&groups).unwrap_or(Group::Null)
            }
            (TransactionState::Challenged { group, .. }, _) => *group,
            _ => Group::Null,
        }
    }

    /// Whether the host has been challenged and has yet to reply.
    #[must_use]
    pub fn is_challenged(&self) -> bool {
        matches!(self.state, TransactionState::Challenged { .. })
    }

    /// Returns the next message for the host.
    pub fn give(&mut self) -> Vec<u8> {
        let message = self.outbox.take().unwrap_or_else(|| {
            self.state = TransactionState::Over(Err(Failure::Message));
            Message::Failure1(Failure::Message)
        });
        message.encode(self.id)
    }

    /// The result of the transaction, once the host has fetched every message.
    #[must_use]
    pub fn verdict(&self) -> Option<Result<(), Failure>> {
        match (&self.state, &self.outbox) {
            (TransactionState::Over(verdict), None) => Some(*verdict),
            _ => None,
        }
    }

    /// The generated TLS pre-shared key, if the transaction succeeded and generated one.
    #[must_use]
    pub fn generated(&self) -> Option<Psk> {
        self.generated.clone().filter(|_| self.verdict() == Some(Ok(())))
    }

    /// The parameters of the transaction.
    #[must_use]
    pub fn terms(&self) -> &Terms {
        &self.terms
    }

    fn choose_group(&self, offered: &[u8]) -> Option<Group> {
        Group::best(self.terms.groups().filter(|group| offered.contains(&(*group as u8))))
    }

    fn next(&mut self, message: Message) -> Result<(TransactionState, Option<Message>), Failure> {
        match (&self.state, message) {
            _ if self.outbox.is_some() => Err(Failure::Message),
            (TransactionState::New, Message::Negotiate { concatenation, hashes, groups }) => {
                if ![Concatenation::None, self.terms.concatenation].contains(&concatenation) {
                    return Err(Failure::Concatenation);
                }
                self.terms.concatenation = concatenation;
                let hash = self.terms.hashes().find(|hash| hashes.contains(&(*hash as u8))).ok_or(Failure::Hash)?;
                let group = self.choose_group(&groups).ok_or(Failure::Group)?;
                let challenge = Challenge::new(hash)?;
                let exchange = Exchange::new(group)?;
                let public = exchange.public()?;
                let asked =
                    Message::Challenge { hash: hash as u8, group: group as u8, challenge: challenge.clone(), public };
                Ok((TransactionState::Challenged { hash, group, challenge, exchange }, Some(asked)))
            }
            (
                TransactionState::Challenged { hash, challenge: ours, exchange, .. },
                Message::Reply { response, challenge, public },
            ) => {
                let agreement = Agreement::new(self.id, *hash, &exchange.shared(&public)?);
                agreement.check(&self.terms, Prover::Host, ours, &response)?;
                if challenge.as_ref().is_some_and(|theirs| theirs.value == ours.value) {
                    return Err(Failure::Payload);
                }
                self.generated = agreement.generate(&self.terms, ours, challenge.as_ref())?;
                let response = challenge
                    .filter(Challenge::wants_response)
                    .map(|theirs| agreement.respond(&self.terms, Prover::Controller, &theirs))
                    .transpose()?;
                let state =
                    if response.is_some() { TransactionState::Responded } else { TransactionState::Over(Ok(())) };
                Ok((state, Some(Message::Success1 { hash_bytes: hash.bytes() as u8, response })))
            }
            (TransactionState::Responded, Message::Success2) => Ok((TransactionState::Over(Ok(())), None)),
            _ => Err(Failure::Message),
        }
    }
}
