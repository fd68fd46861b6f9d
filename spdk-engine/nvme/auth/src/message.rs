//! The messages on the wire (Base 2.0, 8.13.4 and 8.13.5). Only their shape is checked here; padding may follow them.

use crate::{Challenge, Concatenation, Failure};

/// Values of the authentication type field. `CHAP` is also the protocol identifier.
const COMMON: u8 = 0;
const CHAP: u8 = 1;
/// Message identifiers of the type [`COMMON`].
const NEGOTIATE: u8 = 0;
const FAILURE2: u8 = 0xF0;
const FAILURE1: u8 = 0xF1;
/// Message identifiers of the type [`CHAP`].
const CHALLENGE: u8 = 1;
const REPLY: u8 = 2;
const SUCCESS1: u8 = 3;
const SUCCESS2: u8 = 4;
/// The only reason code of a failure message. The [`Failure`] explains it.
const REASON_FAILED: u8 = 1;
/// Capacity of each of the two lists in a protocol descriptor.
const LIST: usize = 30;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Message {
    Negotiate {
        concatenation: Concatenation,
        hashes: Vec<u8>,
        groups: Vec<u8>,
    },
    Challenge {
        hash: u8,
        group: u8,
        challenge: Challenge,
        public: Vec<u8>,
    },
    Reply {
        response: Vec<u8>,
        challenge: Option<Challenge>,
        public: Vec<u8>,
    },
    Success1 {
        hash_bytes: u8,
        response: Option<Vec<u8>>,
    },
    Success2,
    /// Sent by the controller.
    Failure1(Failure),
    /// Sent by the host.
    Failure2(Failure),
}

/// The transaction ID of a message, or 0 if the message is too short.
pub(crate) fn transaction(bytes: &[u8]) -> u16 {
    bytes.first_chunk().map_or(0, |&[_, _, _, _, low, high]| u16::from_le_bytes([low, high]))
}

impl Message {
    /// Parses a message of the transaction `of`. A failure message is returned as an error.
    pub(crate) fn parse(bytes: &[u8], of: u16) -> Result<Self, Failure> {
        let (&[kind, id, _, _, _, _, first, second], rest) = bytes.split_first_chunk().ok_or(Failure::Payload)?;
        match (kind, id) {
            (COMMON, FAILURE1 | FAILURE2) => Err(failure_from_code(second)),
            _ if transaction(bytes) != of => Err(Failure::Payload),
            (COMMON, NEGOTIATE) => {
                let known = [Concatenation::None, Concatenation::New, Concatenation::Replace];
                let concatenation =
                    known.into_iter().find(|known| *known as u8 == first).ok_or(Failure::Concatenation)?;
                let mut offers = rest.chunks_exact(4 + 2 * LIST).take(second.into());
                let offer = offers.find(|offer| offer[0] == CHAP).ok_or(Failure::Protocol)?;
                let list = |at: usize, count: u8| offer[at..at + LIST].get(..count.into()).ok_or(Failure::Payload);
                Ok(Self::Negotiate {
                    concatenation,
                    hashes: list(4, offer[2])?.into(),
                    groups: list(4 + LIST, offer[3])?.into(),
                })
            }
            (CHAP, CHALLENGE..=SUCCESS2) => Self::parse_chap(id, first, rest).ok_or(Failure::Payload),
            _ => Err(Failure::Message),
        }
    }

    fn parse_chap(id: u8, hash_bytes: u8, rest: &[u8]) -> Option<Self> {
        let (&[first, group, low, high, sequence @ ..], mut rest) = rest.split_first_chunk::<8>()?;
        let public_bytes = u16::from_le_bytes([low, high]);
        let sequence = u32::from_le_bytes(sequence);
        let mut take = |count: u16| rest.split_off(..usize::from(count)).map(<[u8]>::to_vec);
        Some(match id {
            CHALLENGE => {
                let challenge = Challenge { value: take(hash_bytes.into())?, sequence };
                Self::Challenge { hash: first, group, challenge, public: take(public_bytes)? }
            }
            REPLY => {
                let response = take(hash_bytes.into())?;
                let value = take(hash_bytes.into())?;
                let challenge = (first != 0).then_some(Challenge { value, sequence });
                Self::Reply { response, challenge, public: take(public_bytes)? }
            }
            SUCCESS1 => {
                Self::Success1 { hash_bytes, response: if first == 0 { None } else { Some(take(hash_bytes.into())?) } }
            }
            _ => Self::Success2,
        })
    }

    pub(crate) fn encode(&self, transaction: u16) -> Vec<u8> {
        let [low, high] = transaction.to_le_bytes();
        let common = |id, first, second| vec![COMMON, id, 0, 0, low, high, first, second];
        let chap = |id, hash_bytes: usize, fields: [u8; 2], sequence: u32, values: &[u8], public: &[u8]| {
            let head = [CHAP, id, 0, 0, low, high, hash_bytes as u8, 0];
            [&head[..], &fields, &(public.len() as u16).to_le_bytes(), &sequence.to_le_bytes(), values, public].concat()
        };
        match self {
            Self::Negotiate { concatenation, hashes, groups } => {
                let mut bytes = common(NEGOTIATE, *concatenation as u8, 1);
                bytes.extend([CHAP, 0, hashes.len().min(LIST) as u8, groups.len().min(LIST) as u8]);
                bytes.extend([hashes, groups].into_iter().flat_map(|list| list.iter().chain(&[0; LIST]).take(LIST)));
                bytes
            }
            Self::Challenge { hash, group, challenge: Challenge { value, sequence }, public } => {
                chap(CHALLENGE, value.len(), [*hash, *group], *sequence, value, public)
            }
            Self::Reply { response, challenge, public } => {
                let none = Challenge { value: vec![0; response.len()], sequence: 0 };
                let Challenge { value, sequence } = challenge.as_ref().unwrap_or(&none);
                chap(
                    REPLY,
                    response.len(),
                    [challenge.is_some().into(), 0],
                    *sequence,
                    &[&response[..], value].concat(),
                    public,
                )
            }
            Self::Success1 { hash_bytes, response } => chap(
                SUCCESS1,
                (*hash_bytes).into(),
                [response.is_some().into(), 0],
                0,
                response.as_deref().unwrap_or_default(),
                &[],
            ),
            Self::Success2 => chap(SUCCESS2, 0, [0; 2], 0, &[], &[]),
            Self::Failure1(why) => common(FAILURE1, REASON_FAILED, *why as u8),
            Self::Failure2(why) => common(FAILURE2, REASON_FAILED, *why as u8),
        }
    }
}

fn failure_from_code(number: u8) -> Failure {
    use Failure::{Concatenation, Failed, Group, Hash, Message, Payload, Protocol};
    [Protocol, Concatenation, Hash, Group, Payload, Message]
        .into_iter()
        .find(|why| *why as u8 == number)
        .unwrap_or(Failed)
}
