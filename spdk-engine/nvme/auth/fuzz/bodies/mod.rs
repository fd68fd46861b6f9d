//! The bodies of the fuzz targets, shared with the crate's tests. Each panics on a fault, and returns whether its input
//! passed the first checks.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use crc_fast::{CrcAlgorithm, checksum};
use engine_tls::{Handshake, Key, Pipes, Session, Step, Suite};
use nvme_auth::controller::Transaction;
use nvme_auth::psk::{Psk, TlsKey, names};
use nvme_auth::{Algorithms, Concatenation, Group, Hash, MESSAGE_BYTES_MAX, Secret, Terms, host};

/// The seeds were recorded between two ends that had these secrets, so every seed is a replay.
const SECRET: &[u8] = b"DHHC-1:01:YmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmLUSf1H:";
const PSKS: [&[u8]; 2] = [
    b"NVMeTLSkey-1:01:YmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmLUSf1H:",
    b"NVMeTLSkey-1:00:Y2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2Nj4kEcRw==:",
];

fn psks() -> [Psk; 2] {
    PSKS.map(|text| Psk::parse(text).expect("a key"))
}

/// Checks both key parsers against a field-by-field reference parser.
pub fn keys(text: &[u8]) -> bool {
    let plainly = || {
        let fields: Vec<&str> = std::str::from_utf8(text.trim_ascii_end()).ok()?.split(':').collect();
        let [kind, hash, encoded, ""] = fields[..] else { return None };
        let decoded = STANDARD.decode(encoded).ok()?;
        let (key, crc) = decoded.split_at(decoded.len().checked_sub(4)?);
        (crc == (checksum(CrcAlgorithm::Crc32IsoHdlc, key) as u32).to_le_bytes()).then_some((kind, hash, key.len()))
    };
    let read = plainly();
    let is_secret = matches!(read, Some(("DHHC-1", "00" | "01" | "02" | "03", 32 | 48 | 64)));
    let is_psk = matches!(read, Some(("NVMeTLSkey-1", "00" | "01", 32) | ("NVMeTLSkey-1", "00" | "02", 48)));
    assert_eq!((Secret::parse(text).is_ok(), Psk::parse(text).is_ok()), (is_secret, is_psk));
    is_secret || is_psk
}

/// An identity sent by an unauthenticated peer.
pub fn identity(bytes: &[u8]) -> bool {
    let found = psks().map(|psk| {
        let keys = psk.candidates(bytes);
        for key in &keys {
            let (host, subsystem) = names(bytes).expect("names");
            let begins = |version| format!("NVMe{version}R0{} {host} {subsystem}", key.hash as u8);
            assert!(bytes == begins(0).as_bytes() || bytes.starts_with(format!("{} ", begins(1)).as_bytes()));
            assert_eq!((key.identity.as_bytes(), key.bytes.len()), (bytes, 16 + 16 * key.hash as usize));
        }
        if let Some(own) = names(bytes).and_then(|(host, subsystem)| psk.offer(host, subsystem)) {
            assert_eq!(keys.iter().any(|key| key.bytes == own.bytes), own.identity.as_bytes() == bytes);
        }
        keys.len()
    });
    assert!(found[0] + found[1] <= 2, "an identity is for one hash");
    found != [0, 0]
}

/// If the first byte is `0xDD`, both ends also allow a DH group, which is a thousand times slower. `0xDE` also enables
/// key generation.
fn terms(first: u8) -> Terms {
    let secret = Secret::parse(SECRET).expect("a secret");
    let groups = if matches!(first, 0xDD | 0xDE) { vec![Group::Null, Group::Ffdhe2048] } else { vec![Group::Null] };
    let algorithms = Algorithms { groups, ..Algorithms::default() };
    let hostnqn = "host".into();
    let subnqn = "subsystem".into();
    let concatenation = if first == 0xDE { Concatenation::New } else { Concatenation::None };
    Terms { hostnqn, subnqn, host_secret: secret.clone(), controller_secret: Some(secret), algorithms, concatenation }
}

/// The input is one byte for [`terms`], then length-prefixed messages. Both ends receive each message. An empty one
/// fetches the controller's next message.
pub fn chap(bytes: &[u8]) -> bool {
    let Some((&first, mut rest)) = bytes.split_first() else { return false };
    let mut messages = Vec::new();
    while let Some((length, tail)) = rest.split_first_chunk() {
        let (message, tail) = tail.split_at(tail.len().min(u16::from_le_bytes(*length).into()));
        messages.push(message);
        rest = tail;
    }
    let mut controller = Transaction::new(terms(first));
    let mut challenged = false;
    for message in &messages {
        if message.is_empty() {
            let said = controller.give();
            assert!(said.len() <= MESSAGE_BYTES_MAX);
            challenged |= said.starts_with(&[1, 1]);
        } else {
            controller.take(message);
        }
        assert_ne!(controller.verdict(), Some(Ok(())));
    }
    if let [challenge, verdict, ..] = messages[..]
        && let Ok((replied, reply)) = host::reply(terms(first), 7, challenge)
    {
        assert!(reply.len() <= MESSAGE_BYTES_MAX && replied.conclude(verdict).is_err());
        return true;
    }
    challenged
}

fn for_tls(TlsKey { identity, hash, bytes }: TlsKey) -> Key {
    let suite = if hash == Hash::Sha256 { Suite::Aes128GcmSha256 } else { Suite::Aes256GcmSha384 };
    Key { identity: identity.into(), suite, secret: bytes }
}

/// One end of a TLS connection, as the engine drives it.
struct End {
    /// `None` after a failure.
    step: Option<Step>,
    /// Its pending output, and the data that it has received.
    output: Vec<u8>,
    data: Vec<u8>,
}

impl End {
    fn server() -> Self {
        Self::new(Handshake::server(&[]))
    }

    /// A client with either hash and either dialect.
    fn client(which: u8) -> Self {
        let psk = &psks()[usize::from(which & 1)];
        let identity = psk.offer("host", "subsystem").expect("short names").identity;
        Self::new(Handshake::client(for_tls(psk.candidates(identity.as_bytes()).remove(usize::from(which >> 1 & 1)))))
    }

    fn new(step: Step) -> Self {
        let mut end = Self { step: Some(step), output: Vec::new(), data: Vec::new() };
        end.collect();
        end
    }

    fn pipes(&mut self) -> Option<&mut Pipes> {
        match self.step.as_mut()? {
            Step::Wait(handshake) => Some(handshake.pipes()),
            Step::Done(session) if session.end().is_none() => Some(session.pipes()),
            _ => None,
        }
    }

    fn session(&mut self) -> Option<&mut Session> {
        if let Some(Step::Done(session)) = &mut self.step { Some(session) } else { None }
    }

    fn collect(&mut self) {
        let Some(pipes) = self.pipes() else { return };
        let output = pipes.output().to_vec();
        pipes.sent(output.len());
        self.output.extend(output);
    }

    /// Receives bytes from the wire, at most `chunk` at a time.
    fn hear(&mut self, mut bytes: &[u8], chunk: usize) {
        while !bytes.is_empty() {
            let Some(pipes) = self.pipes() else { return };
            let Ok(room) = pipes.room() else { return self.step = None };
            let count = room.len().min(bytes.len()).min(chunk);
            room[..count].copy_from_slice(&bytes[..count]);
            bytes = &bytes[count..];
            pipes.received(count);
            self.step =
                self.step.take().map(|step| if let Step::Wait(handshake) = step { handshake.advance() } else { step });
            if let Some(Step::NeedsCredentials(question)) =
                self.step.take_if(|step| matches!(step, Step::NeedsCredentials(_)))
            {
                let of =
                    |identity: &Vec<u8>| psks().iter().flat_map(|psk| psk.candidates(identity)).collect::<Vec<_>>();
                let keys = question.identities().iter().flat_map(of).map(for_tls).collect();
                self.step = Some(question.answer(keys));
            }
            let mut data = [0; 5000];
            while let Some(count @ 1..) = self.session().map(|session| session.open(&mut data)) {
                self.data.extend(&data[..count]);
            }
            self.collect();
        }
    }
}

/// The input is one byte that selects the chunk size, then everything that one end receives from a peer.
pub fn hello(bytes: &[u8]) -> bool {
    let Some((&first, bytes)) = bytes.split_first() else { return false };
    let mut server = End::server();
    let mut client = End::client(first);
    for end in [&mut server, &mut client] {
        end.hear(bytes, 1 << (first >> 4));
        assert!(end.session().is_none());
    }
    !server.output.is_empty()
}

/// The input is one byte for the key and the chunk size, then four-byte mutations: the flight and mutation type, a
/// position, and a value.
pub fn records(bytes: &[u8]) -> bool {
    let Some((&first, changes)) = bytes.split_first() else { return false };
    let data: Vec<u8> = (0..20_000_u32).map(|at| (at % 251) as u8).collect();
    let mut ends = [End::client(first), End::server()];
    let mut is_changed = false;
    for flight in 0..4_u8 {
        let from = &mut ends[usize::from(flight % 2)];
        if let Some(session) = from.session().filter(|session| session.end().is_none()) {
            session.seal(&data).expect("a session that has not ended");
            from.collect();
        }
        let mut wire = std::mem::take(&mut from.output);
        for [how, low, high, value] in
            changes.as_chunks::<4>().0.iter().take(8).filter(|change| change[0] % 4 == flight)
        {
            let at = usize::from(u16::from_le_bytes([*low, *high])) % (wire.len() + 1);
            let end = wire.len().min(at + usize::from(*value));
            match how >> 2 & 3 {
                0 => wire.get_mut(at).into_iter().for_each(|byte| *byte ^= value),
                1 => wire.insert(at, *value),
                2 => drop(wire.drain(at..end)),
                _ => wire.extend_from_within(at..),
            }
            is_changed = true;
        }
        ends[usize::from(1 - flight % 2)].hear(&wire, 3 << (first >> 4));
    }
    assert!(ends.iter().all(|end| if is_changed { data.starts_with(&end.data) } else { end.data == data }));
    ends.iter().any(|end| !end.data.is_empty())
}
