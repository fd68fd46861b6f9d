//! A bit set of replicas, and the permutations that convert states to their normal form.
//!
//! *Invariant.* A set has room for eight replicas. The main model and its permutations use only the first [`REPLICAS`].

use std::fmt;

/// Number of replicas of the modeled volume.
pub const REPLICAS: usize = 3;

/// A set of replicas.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Set(u8);

impl Set {
    /// The empty set.
    pub const EMPTY: Self = Self(0);

    /// Creates a set from bits, ignoring those that correspond to no replica.
    #[must_use]
    pub const fn from_bits(bits: u8) -> Self {
        Self(bits & ((1 << REPLICAS) - 1))
    }

    /// The set as bits.
    #[must_use]
    pub fn bits(self) -> u8 {
        self.0
    }

    /// Returns whether the set contains `replica`.
    #[must_use]
    pub fn has(self, replica: usize) -> bool {
        self.0 & (1 << replica) != 0
    }

    /// Returns the set with `replica` added.
    #[must_use]
    pub fn with(self, replica: usize) -> Self {
        Self(self.0 | 1 << replica)
    }

    /// Returns the set with `replica` removed.
    #[must_use]
    pub fn without(self, replica: usize) -> Self {
        Self(self.0 & !(1 << replica))
    }

    /// Returns the union.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the intersection.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Returns the difference.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns whether this set is a subset of `other`.
    #[must_use]
    pub fn is_in(self, other: Self) -> bool {
        self.0 & !other.0 == 0
    }

    /// Returns the number of replicas.
    #[must_use]
    pub fn len(self) -> u32 {
        self.0.count_ones()
    }

    /// Returns whether the set is empty.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Iterates over the replicas in ascending order.
    pub fn iter(self) -> impl Iterator<Item = usize> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let replica = (rest != 0).then_some(rest.trailing_zeros() as usize);
            rest &= rest.wrapping_sub(1);
            replica
        })
    }

    /// Iterates over all subsets, including the empty set and this one.
    pub fn subsets(self) -> impl Iterator<Item = Self> {
        (0..=self.0).map(Self).filter(move |set| set.is_in(self))
    }

    /// Returns the set with every replica `order[i]` renamed to `i`.
    #[must_use]
    pub(crate) fn renamed(self, order: [usize; REPLICAS]) -> Self {
        let mut bits = 0;
        for (new, old) in order.into_iter().enumerate() {
            bits |= u8::from(self.has(old)) << new;
        }
        Self(bits)
    }
}

impl FromIterator<usize> for Set {
    fn from_iter<I: IntoIterator<Item = usize>>(replicas: I) -> Self {
        replicas.into_iter().fold(Self::EMPTY, Self::with)
    }
}

impl fmt::Debug for Set {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        for (index, replica) in self.iter().enumerate() {
            let name = char::from(b'A' + u8::try_from(replica).unwrap_or(25));
            write!(f, "{}{name}", if index == 0 { "" } else { "," })?;
        }
        f.write_str("}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renaming_keeps_size_and_follows_the_order() {
        let set = Set::EMPTY.with(0).with(2);
        assert_eq!(set.renamed([2, 0, 1]), Set::EMPTY.with(0).with(1));
        assert_eq!(format!("{set:?}"), "{A,C}");
        assert_eq!(Set::from_bits(0xff).len(), 3);
    }
}
