//! Diffie-Hellman in the groups of RFC 7919. Values are big-endian and as long as the prime; those of the null group are empty.

use crypto_bigint::BoxedUint;
use crypto_bigint::modular::{BoxedMontyForm, BoxedMontyParams};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::{Failure, random};

/// Exceeds the 400 bits that the RFC recommends for the largest group.
const EXPONENT_BYTES: usize = 56;

/// The common prefix of all five primes: 64 one bits, then the digits of e. Each prime ends with 32 bits of its own and
/// 64 one bits.
const DIGITS: &str = "\
    FFFFFFFFFFFFFFFFADF85458A2BB4A9AAFDC5620273D3CF1D8B9C583CE2D3695A9E13641146433FBCC939DCE249B3EF97D2FE363630C75D8\
    F681B202AEC4617AD3DF1ED5D5FD65612433F51F5F066ED0856365553DED1AF3B557135E7F57C935984F0C70E0E68B77E2A689DAF3EFE872\
    1DF158A136ADE73530ACCA4F483A797ABC0AB182B324FB61D108A94BB2C8E3FBB96ADAB760D7F4681D4F42A3DE394DF4AE56EDE76372BB19\
    0B07A7C8EE0A6D709E02FCE1CDF7E2ECC03404CD28342F619172FE9CE98583FF8E4F1232EEF28183C3FE3B1B4C6FAD733BB5FCBC2EC22005\
    C58EF1837D1683B2C6F34A26C1B2EFFA886B4238611FCFDCDE355B3B6519035BBC34F4DEF99C023861B46FC9D6E6C9077AD91D2691F7F7EE\
    598CB0FAC186D91CAEFE130985139270B4130C93BC437944F4FD4452E2D74DD364F2E21E71F54BFF5CAE82AB9C9DF69EE86D2BC522363A0D\
    ABC521979B0DEADA1DBF9A42D5C4484E0ABCD06BFA53DDEF3C1B20EE3FD59D7C25E41D2B669E1EF16E6F52C3164DF4FB7930E9E4E58857B6\
    AC7D5F42D69F6D187763CF1D5503400487F55BA57E31CC7A7135C886EFB4318AED6A1E012D9E6832A907600A918130C46DC778F971AD0038\
    092999A333CB8B7A1A1DB93D7140003C2A4ECEA9F98D0ACC0A8291CDCEC97DCF8EC9B55A7F88A46B4DB5A851F44182E1C68A007E5E0DD902\
    0BFD64B645036C7A4E677D2C38532A3A23BA4442CAF53EA63BB454329B7624C8917BDD64B1C0FD4CB38E8C334C701C3ACDAD0657FCCFEC71\
    9B1F5C3E4E46041F388147FB4CFDB477A52471F7A9A96910B855322EDB6340D8A00EF092350511E30ABEC1FFF9E3A26E7FB29F8C183023C3\
    587E38DA0077D9B4763E4E4B94B2BBC194C6651E77CAF992EEAAC0232A281BF6B3A739C1226116820AE8DB5847A67CBEF9C9091B462D538C\
    D72B03746AE77F5E62292C311562A846505DC82DB854338AE49F5235C95B91178CCF2DD5CACEF403EC9D1810C6272B045B3B71F9DC6B80D6\
    3FDD4A8E9ADB1E6962A69526D43161C1A41D570D7938DAD4A40E329CCFF46AAA36AD004CF600C8381E425A31D951AE64FDB23FCEC9509D43\
    687FEB69EDD1CC5E0B8CC3BDF64B10EF86B63142A3AB8829555B2F747C932665CB2C0F1CC01BD70229388839D2AF05E454504AC78B758282\
    2846C0BA35C35F5C59160CC046FD8251541FC68C9C86B022BB7099876A460E7451A8A93109703FEE1C217E6C3826E52C51AA691E0E423CFC\
    99E9E31650C1217B624816CDAD9A95F9D5B8019488D9C0A0A1FE3075A577E23183F81D4A3F2FA4571EFC8CE0BA8A4FE8B6855DFE72B0A66E\
    DED2FBABFBE58A30FAFABE1C5D71A87E2F741EF8C1FE86FEA6BBFDE530677F0D97D11D49F7A8443D0822E506A9F4614E011E2A94838FF88C\
    D68C8BB7";

/// A DH group, numbered as on the wire. Stronger groups compare greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum Group {
    Null = 0,
    Ffdhe2048 = 1,
    Ffdhe3072 = 2,
    Ffdhe4096 = 3,
    Ffdhe6144 = 4,
    Ffdhe8192 = 5,
}

impl Group {
    /// All groups.
    pub const ALL: [Self; 6] =
        [Self::Null, Self::Ffdhe2048, Self::Ffdhe3072, Self::Ffdhe4096, Self::Ffdhe6144, Self::Ffdhe8192];

    /// The cheapest group of at least 3072 bits, or else the strongest. Every queue has its own exchange, even while
    /// I/O waits for a host to reconnect, and the largest group costs ten times as much.
    pub(crate) fn best(groups: impl Iterator<Item = Self>) -> Option<Self> {
        let (enough, weaker): (Vec<_>, Vec<_>) = groups.partition(|group| *group >= Self::Ffdhe3072);
        enough.into_iter().min().or(weaker.into_iter().max())
    }

    pub(crate) fn prime(self) -> Vec<u8> {
        let (bytes, own): (usize, u32) = match self {
            Self::Null => return Vec::new(),
            Self::Ffdhe2048 => (256, 0x6128_5C97),
            Self::Ffdhe3072 => (384, 0x66C6_2E37),
            Self::Ffdhe4096 => (512, 0x5E65_5F6A),
            Self::Ffdhe6144 => (768, 0xD0E4_0E65),
            Self::Ffdhe8192 => (1024, 0xC5C6_424C),
        };
        let common = (0..bytes - 12).flat_map(|at| u8::from_str_radix(&DIGITS[2 * at..][..2], 16));
        common.chain(own.to_be_bytes()).chain([0xFF; 8]).collect()
    }
}

/// One end of one key exchange.
pub(crate) struct Exchange {
    prime: Vec<u8>,
    exponent: Zeroizing<[u8; EXPONENT_BYTES]>,
}

impl Exchange {
    pub(crate) fn new(group: Group) -> Result<Self, Failure> {
        Ok(Self { prime: group.prime(), exponent: random()?.into() })
    }

    pub(crate) fn public(&self) -> Result<Vec<u8>, Failure> {
        self.raise(&[2])
    }

    /// Computes the shared secret. 0, 1 and p - 1 are rejected, because their powers are predictable.
    pub(crate) fn shared(&self, theirs: &[u8]) -> Result<Zeroizing<Vec<u8>>, Failure> {
        let mut low = vec![0; self.prime.len()];
        let mut high = self.prime.clone();
        if let Some((low, high)) = low.last_mut().zip(high.last_mut()) {
            *low = 2;
            *high -= 2;
        }
        if theirs.len() != self.prime.len() || !(&low[..]..=&high[..]).contains(&theirs) {
            return Err(Failure::Payload);
        }
        self.raise(theirs).map(Zeroizing::new)
    }

    fn raise(&self, base: &[u8]) -> Result<Vec<u8>, Failure> {
        if self.prime.is_empty() {
            return Ok(Vec::new());
        }
        let number =
            |bytes, width: usize| BoxedUint::from_be_slice(bytes, width as u32 * 8).map_err(|_| Failure::Payload);
        let modulus = number(&self.prime, self.prime.len())?.to_odd().into_option().ok_or(Failure::Group)?;
        let base = BoxedMontyForm::new(number(base, self.prime.len())?, &BoxedMontyParams::new_vartime(modulus));
        let exponent = Zeroizing::new(number(&self.exponent[..], EXPONENT_BYTES)?);
        Ok(Zeroizing::new(base.pow(&exponent).retrieve()).to_be_bytes().into())
    }
}
