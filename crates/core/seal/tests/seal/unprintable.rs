//! Checks at compile time that a type that holds a secret cannot be printed or copied, and is wiped when dropped.

use std::fmt::{Debug, Display};

use seal::{
    ConsumerToken, Dek, FileRoot, JoinToken, Kek, KeyRing, NodeKeyPair, OperatorToken, Plaintext, RecoveryKey, RootKey,
    TokenText,
};
use serde::Serialize;
use zeroize::ZeroizeOnDrop;

/// Fails to compile if the type implements the trait, because two impls then apply and the reference is ambiguous.
macro_rules! lacks {
    ($($type:ty),+: $trait:path) => {
        $(const _: () = {
            trait Ambiguous<Marker> {
                fn name() {}
            }
            impl<T: ?Sized> Ambiguous<()> for T {}
            struct Has;
            impl<T: ?Sized + $trait> Ambiguous<Has> for T {}
            let _ = <$type as Ambiguous<_>>::name;
        };)+
    };
}

macro_rules! secret_types_lack {
    ($trait:path) => {
        lacks!(
            Kek, Dek, RootKey, Plaintext, FileRoot, NodeKeyPair, RecoveryKey, KeyRing, OperatorToken, ConsumerToken,
            JoinToken, TokenText: $trait
        );
    };
}

secret_types_lack!(Debug);
secret_types_lack!(Display);
secret_types_lack!(Clone);
secret_types_lack!(AsRef<[u8]>);
secret_types_lack!(AsRef<str>);
secret_types_lack!(Serialize);

const fn wiped<T: ZeroizeOnDrop>() {}
const fn shared<T: Send + Sync>() {}

#[test]
fn secret_types_are_zeroized_and_thread_safe() {
    wiped::<Kek>();
    wiped::<Dek>();
    wiped::<RootKey>();
    wiped::<Plaintext>();
    wiped::<NodeKeyPair>();
    wiped::<RecoveryKey>();
    wiped::<TokenText>();

    shared::<KeyRing>();
    shared::<Plaintext>();
    shared::<FileRoot>();
}

#[test]
fn secrets_compare_by_content() {
    assert!(Kek::take(&mut [1; 32]) == Kek::take(&mut [1; 32]));
    assert!(Kek::take(&mut [1; 32]) != Kek::take(&mut [2; 32]));
    assert!(Plaintext::copy_of(b"ab") == Plaintext::from_vec(b"ab".to_vec()));
    assert!(Plaintext::copy_of(b"ab") != Plaintext::copy_of(b"abc"));
}

#[test]
fn taking_key_from_buffer_wipes_the_buffer() {
    let mut bytes = [7; 32];
    let kek = Kek::take(&mut bytes);
    assert_eq!((bytes, *kek.expose()), ([0; 32], [7; 32]));
}
