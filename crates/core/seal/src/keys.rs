//! The types that own secret bytes.
//!
//! Each type keeps its bytes in one heap block of the final size. So moving the value only moves a pointer, and leaves
//! no copy behind. The block is wiped on drop, and comparisons take constant time. The types do not implement Debug,
//! Display, Clone or Serialize.
//!
//! **Invariant**: the bytes are accessible only through a method named `expose`.
//!
//! These types do not keep memory out of core dumps and swap. The process turns off core dumps, and its systemd unit
//! turns off swap. The compiler may leave copies in registers and dead stack frames.

use seams::Entropy;
use subtle::ConstantTimeEq;
use zeroize::{Zeroize, ZeroizeOnDrop};

/// The length of every symmetric key: 256 bits.
pub const KEY_BYTES: usize = 32;

/// The bytes of a key, a seed or a token. They are wiped on drop.
pub(crate) struct SecretBytes(Box<[u8; KEY_BYTES]>);

impl SecretBytes {
    fn zeroed() -> Self {
        Self(Box::new([0; KEY_BYTES]))
    }

    pub(crate) fn generate(entropy: &dyn Entropy) -> Self {
        let mut secret = Self::zeroed();
        entropy.fill(&mut secret.0[..]);
        secret
    }

    /// `bytes` must have the length [`KEY_BYTES`].
    pub(crate) fn copy_of(bytes: &[u8]) -> Self {
        let mut secret = Self::zeroed();
        secret.0.copy_from_slice(bytes);
        secret
    }

    pub(crate) fn expose(&self) -> &[u8; KEY_BYTES] {
        &self.0
    }
}

impl Drop for SecretBytes {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

macro_rules! key {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        pub struct $name(SecretBytes);

        impl $name {
            pub fn generate(entropy: &dyn Entropy) -> Self {
                Self(SecretBytes::generate(entropy))
            }

            /// Takes ownership of a key, and wipes the source bytes.
            pub fn take(bytes: &mut [u8; KEY_BYTES]) -> Self {
                let key = Self(SecretBytes::copy_of(bytes));
                bytes.zeroize();
                key
            }

            /// The key's bytes. A caller that copies them must wipe the copy.
            pub fn expose(&self) -> &[u8; KEY_BYTES] {
                self.0.expose()
            }

            pub(crate) fn zeroed() -> Self {
                Self(SecretBytes::zeroed())
            }

            /// Allows filling the key in place, without a temporary copy.
            pub(crate) fn expose_mut(&mut self) -> &mut [u8; KEY_BYTES] {
                &mut self.0.0
            }
        }

        impl PartialEq for $name {
            fn eq(&self, other: &Self) -> bool {
                self.expose().ct_eq(other.expose()).into()
            }
        }

        impl Eq for $name {}

        impl ZeroizeOnDrop for $name {}
    };
}

key!(
    /// An in-memory root key. Drop it as soon as the epochs are unwrapped.
    RootKey
);
key!(
    /// A key-encryption key: one epoch of one key domain. It wraps DEKs.
    Kek
);
key!(
    /// A data-encryption key of one account. It never seals a value itself: each value gets a key that is derived from
    /// it.
    Dek
);
key!(
    /// The single-use key of one backup.
    BackupKey
);
key!(
    /// Encrypts the file that holds a node's private keys. Each keeper wraps it.
    LockKey
);

pub struct Plaintext(Vec<u8>);

impl Plaintext {
    /// Takes ownership of `bytes` without copying. They are wiped on drop, including spare capacity. Copies left by
    /// earlier reallocations cannot be wiped, so the caller must allocate the final size up front.
    pub fn from_vec(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    /// Copies the bytes. The caller must wipe its own copy.
    pub fn copy_of(bytes: &[u8]) -> Self {
        Self(bytes.to_vec())
    }

    /// The bytes. A caller that copies them must wipe the copy.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }

    /// The length in bytes. It is not secret, because limits and quotas reveal it anyway.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn zeroed(len: usize) -> Self {
        Self(vec![0; len])
    }

    pub(crate) fn expose_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

impl PartialEq for Plaintext {
    /// Takes constant time for two plaintexts of the same length. It does not hide that lengths differ.
    fn eq(&self, other: &Self) -> bool {
        self.expose().ct_eq(other.expose()).into()
    }
}

impl Eq for Plaintext {}

impl Drop for Plaintext {
    fn drop(&mut self) {
        // Wipe the two slices, because that is faster: `zeroize` wipes a `Vec` one byte at a time.
        self.0.as_mut_slice().zeroize();
        self.0.spare_capacity_mut().zeroize();
    }
}

impl ZeroizeOnDrop for Plaintext {}
