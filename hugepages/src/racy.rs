//! Block copies and fills that remain defined when another thread or the kernel accesses the same bytes.
//!
//! Handles to one buffer exist on several threads, so the type system cannot rule out concurrent access. With `ptr::copy` such an
//! access would be a data race, which is undefined behaviour. The functions here behave as a sequence of relaxed atomic loads
//! and stores of single bytes, in no particular order. A concurrent writer can therefore cause a mix of old and new bytes, and
//! nothing else.
//!
//! Rust has no atomic block copy yet (RFC 3301), and the compiler does not vectorise a loop of atomic operations. On x86-64,
//! the C library's routine is therefore called from inline assembly. The compiler cannot look into an assembly block, so it draws no
//! conclusion from the accesses, and on the CPU the routine only loads and stores bytes of the two ranges. The cost is that
//! of `ptr::copy`, which calls the same routine. The same applies to AArch64. Other targets and Miri use the loop.
#![allow(unsafe_code)]

#[cfg(not(all(any(target_arch = "x86_64", target_arch = "aarch64"), not(miri))))]
pub(crate) use bytewise::{copy, fill};
#[cfg(all(any(target_arch = "x86_64", target_arch = "aarch64"), not(miri)))]
pub(crate) use native::{copy, fill};

#[cfg(all(any(target_arch = "x86_64", target_arch = "aarch64"), not(miri)))]
mod native {
    use std::arch::asm;

    /// Calls a C function with three arguments of pointer size, hidden from the compiler. The result is discarded.
    macro_rules! opaque_call {
        ($function:expr, $first:expr, $second:expr, $third:expr) => {{
            let function = $function as *const ();
            #[cfg(target_arch = "x86_64")]
            asm!("call {}", in(reg) function, in("rdi") $first, in("rsi") $second, in("rdx") $third, clobber_abi("C"));
            #[cfg(target_arch = "aarch64")]
            asm!("blr {}", in(reg) function, in("x0") $first, in("x1") $second, in("x2") $third, clobber_abi("C"));
        }};
    }

    /// Copies `count` bytes. The ranges may overlap.
    ///
    /// # Safety
    /// Both ranges are allocated and initialised, and `dst` is writable. No `&mut [u8]` of another owner covers either range,
    /// and no `&[u8]` covers `dst`.
    #[inline]
    pub(crate) unsafe fn copy(src: *const u8, dst: *mut u8, count: usize) {
        // SAFETY: the arguments are in the registers of the C calling convention, whose clobbers are declared. Without
        // `nostack`, the stack is aligned for a call. `memmove` accesses only the two ranges, which the caller guarantees, and
        // does not unwind.
        unsafe { opaque_call!(libc::memmove, dst, src, count) }
    }

    /// Sets `count` bytes to `byte`.
    ///
    /// # Safety
    /// As for `dst` of [`copy`].
    #[inline]
    pub(crate) unsafe fn fill(dst: *mut u8, byte: u8, count: usize) {
        // SAFETY: as in `copy`; `memset` writes only the range that the caller guarantees.
        unsafe { opaque_call!(libc::memset, dst, usize::from(byte), count) }
    }
}

/// Portable reference implementation. Its functions have the same safety requirements as those in `native`.
#[cfg(any(test, miri, not(any(target_arch = "x86_64", target_arch = "aarch64"))))]
mod bytewise {
    use std::sync::atomic::AtomicU8;
    use std::sync::atomic::Ordering::Relaxed;

    pub(crate) unsafe fn copy(src: *const u8, dst: *mut u8, count: usize) {
        let copy_byte = |at: usize| {
            // SAFETY: `at` is inside both ranges, and `AtomicU8` has the layout of `u8`. The caller guarantees that all
            // concurrent accesses come from this module. A relaxed load of one byte is allowed on read-only memory.
            let (from, to) = unsafe { (&*src.add(at).cast::<AtomicU8>(), AtomicU8::from_ptr(dst.add(at))) };
            to.store(from.load(Relaxed), Relaxed);
        };
        if dst.cast_const() <= src { (0..count).for_each(copy_byte) } else { (0..count).rev().for_each(copy_byte) }
    }

    pub(crate) unsafe fn fill(dst: *mut u8, byte: u8, count: usize) {
        for at in 0..count {
            // SAFETY: `at` is inside the range, and the caller guarantees that all concurrent accesses come from this module.
            unsafe { AtomicU8::from_ptr(dst.add(at)) }.store(byte, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LEN: usize = 20_000;

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(64) })]
        #[test]
        fn both_implementations_agree_with_slices(from in 0..LEN / 2, to in 0..LEN / 2, count in prop_oneof![0usize..70, 0..LEN / 2]) {
            let bytes: Vec<u8> = (0..LEN).map(|at| (at % 251) as u8).collect();
            let mut expected = bytes.clone();
            let mut native = bytes.clone();
            let mut portable = bytes;
            expected.copy_within(from..from + count, to);
            expected[from..from + count / 2].fill(255);
            let one = native.as_mut_ptr();
            let other = portable.as_mut_ptr();
            // SAFETY: offsets and counts are below half the length of the vectors, which are not borrowed meanwhile.
            unsafe {
                copy(one.add(from), one.add(to), count);
                fill(one.add(from), 255, count / 2);
                bytewise::copy(other.add(from), other.add(to), count);
                bytewise::fill(other.add(from), 255, count / 2);
            }
            prop_assert!(native == expected && portable == expected);
        }
    }
}
