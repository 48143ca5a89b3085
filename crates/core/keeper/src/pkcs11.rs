//! The child process of a `pkcs11` keeper. It loads an HSM's library, logs in, encrypts or decrypts one key, and exits.
//!
//! ```text
//! offset  bytes  content of a wrapped key
//! 0       1      format: 1
//! 1       12     nonce
//! 13      48     AES-GCM ciphertext and tag; the associated data is the context's 16 bytes
//! ```
//!
//! The library is loaded with `dlopen`, which a statically linked binary cannot do.
//!
//! To test without an HSM, use SoftHSM. It stores its tokens as files, so it does not protect the disk they are on.
//!
//! ```text
//! apt install softhsm2 opensc
//! mkdir tokens; echo "directories.tokendir = $PWD/tokens" > softhsm2.conf
//! export SOFTHSM2_CONF=$PWD/softhsm2.conf
//! softhsm2-util --init-token --free --label cinnabar
//! ```
//!
//! Then follow the HSM steps in `docs/operations/auto-unseal.md` with the module `/usr/lib/softhsm/libsofthsm2.so`, and
//! add `env = { SOFTHSM2_CONF = "/path/to/softhsm2.conf" }` to the keeper.

use std::{io::Read, path::Path};

use cryptoki::{
    context::{CInitializeArgs, CInitializeFlags, Pkcs11},
    error::{Error, RvError},
    mechanism::{Mechanism, aead::GcmParams},
    object::{Attribute, AttributeType, KeyType, ObjectClass, ObjectHandle},
    session::{Session, UserType},
    slot::Slot,
    types::RawAuthPin,
};
use seal::KEY_BYTES;
use seams::Entropy;
use zeroize::Zeroizing;

use crate::{CallError, Context, kind::WRAPPED_BYTES_MAX};

const FORMAT: u8 = 1;
const NONCE_BYTES: usize = 12;
const TAG_BITS: u64 = 128;

/// Identifies an AES key in an HSM.
pub struct HsmKey<'a> {
    pub module: &'a Path,
    /// The label of the token.
    pub token: &'a str,
    /// The label of the key.
    pub key: &'a str,
    pub pin_file: &'a Path,
}

impl HsmKey<'_> {
    /// Encrypts the lock key read from `input`.
    pub fn wrap(&self, context: Context, input: impl Read) -> Result<Zeroizing<Vec<u8>>, CallError> {
        let plain = read_input(input)?;
        if plain.len() != KEY_BYTES {
            return Err(CallError::Failed(format!("stdin must have {KEY_BYTES} bytes")));
        }

        self.with_key(|session, key| {
            // Reject an extractable HSM key only when wrapping, so that a file already encrypted with one still opens.
            self.reject_extractable(session, key)?;

            let mut nonce = [0; NONCE_BYTES];
            runtime::OsEntropy.fill(&mut nonce);
            let sealed = session
                .encrypt(&gcm(&mut nonce, &context)?, key, &plain)
                .map_err(failed("cannot encrypt with AES-GCM"))?;
            // Read `nonce` after encrypting, because some HSMs overwrite it with a nonce of their own.
            Ok([&[FORMAT][..], &nonce, &sealed].concat())
        })
    }

    /// Decrypts the result of [`HsmKey::wrap`].
    pub fn unwrap(&self, context: Context, input: impl Read) -> Result<Zeroizing<Vec<u8>>, CallError> {
        let wrapped = read_input(input)?;
        let parts = wrapped.strip_prefix(&[FORMAT]).and_then(<[u8]>::split_first_chunk::<NONCE_BYTES>);
        let (&(mut nonce), sealed) =
            parts.ok_or_else(|| CallError::Failed("the slot was not created by a pkcs11 keeper".into()))?;

        let what = format!("the key {:?} does not decrypt the slot (was it replaced?)", self.key);
        self.with_key(|session, key| session.decrypt(&gcm(&mut nonce, &context)?, key, sealed).map_err(failed(&what)))
    }

    fn with_key(
        &self,
        work: impl FnOnce(&Session, ObjectHandle) -> Result<Vec<u8>, CallError>,
    ) -> Result<Zeroizing<Vec<u8>>, CallError> {
        let library = Pkcs11::new(self.module).map_err(failed(&format!("cannot load {}", self.module.display())))?;
        library
            .initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK))
            .map_err(failed("cannot initialise the module"))?;

        let result = self.log_in(&library).and_then(|session| work(&session, self.find_key(&session)?));

        // This frees the session on a network HSM. A failure here does not invalidate the result.
        let _ = library.finalize();
        result.map(Zeroizing::new)
    }

    fn log_in(&self, library: &Pkcs11) -> Result<Session, CallError> {
        let file = Zeroizing::new(runtime::read_secret_file(self.pin_file).map_err(CallError::failed)?);
        let pin = trim_pin(&file);
        if pin.is_empty() {
            return Err(CallError::Failed(format!("{} is empty", self.pin_file.display())));
        }

        let session = library.open_ro_session(self.find_token(library)?).map_err(failed("cannot open a session"))?;
        match session.login_with_raw(UserType::User, &RawAuthPin::new(Box::new(pin.to_vec()))) {
            Ok(()) | Err(Error::Pkcs11(RvError::UserAlreadyLoggedIn, _)) => Ok(session),
            Err(Error::Pkcs11(
                reason @ (RvError::PinIncorrect
                | RvError::PinInvalid
                | RvError::PinLenRange
                | RvError::PinExpired
                | RvError::PinLocked),
                _,
            )) => Err(CallError::Rejected(format!(
                "the token {:?} rejected the PIN in {} ({reason:?})",
                self.token,
                self.pin_file.display()
            ))),
            Err(error) => Err(failed("cannot log in")(error)),
        }
    }

    fn find_token(&self, library: &Pkcs11) -> Result<Slot, CallError> {
        let slots = library.get_slots_with_token().map_err(failed("cannot list the tokens"))?;
        // Skip HSM slots that cannot be read, so that an unrelated broken token does not fail the call.
        let tokens = slots.into_iter().filter_map(|slot| Some((slot, library.get_token_info(slot).ok()?)));
        let (slot, token) =
            exactly_one("token", self.token, tokens.filter(|(_, token)| token.label() == self.token).collect())?;

        // Never use the last PIN attempt. Each restart tries the PIN once, so restarts could otherwise lock the token.
        if token.user_pin_final_try() {
            return Err(CallError::Failed(format!(
                "one more wrong PIN would lock the token {:?}: log in once with the HSM's own tool",
                self.token
            )));
        }
        Ok(slot)
    }

    fn find_key(&self, session: &Session) -> Result<ObjectHandle, CallError> {
        let wanted = [
            Attribute::Class(ObjectClass::SECRET_KEY),
            Attribute::KeyType(KeyType::AES),
            Attribute::Label(self.key.into()),
        ];
        exactly_one("AES key", self.key, session.find_objects(&wanted).map_err(failed("cannot search the token"))?)
    }

    fn reject_extractable(&self, session: &Session, key: ObjectHandle) -> Result<(), CallError> {
        let found = session
            .get_attributes(key, &[AttributeType::Extractable])
            .map_err(failed("cannot read the key's attributes"))?;
        if found.iter().any(|attribute| matches!(attribute, Attribute::Extractable(true))) {
            return Err(CallError::Failed(format!(
                "the key {:?} is extractable from the HSM: create one that is sensitive and not extractable",
                self.key
            )));
        }
        Ok(())
    }
}

/// Removes the line break that editors and `echo` add. Spaces may be part of a PIN.
pub(crate) fn trim_pin(file: &[u8]) -> &[u8] {
    let line = file.strip_suffix(b"\n").unwrap_or(file);
    line.strip_suffix(b"\r").unwrap_or(line)
}

fn read_input(input: impl Read) -> Result<Zeroizing<Vec<u8>>, CallError> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(2 * WRAPPED_BYTES_MAX));
    input.take(WRAPPED_BYTES_MAX as u64).read_to_end(&mut bytes).map_err(CallError::failed)?;
    Ok(bytes)
}

fn gcm<'a>(nonce: &'a mut [u8], context: &'a Context) -> Result<Mechanism<'a>, CallError> {
    GcmParams::new(nonce, &context.0, TAG_BITS.into()).map(Mechanism::AesGcm).map_err(failed("cannot set up AES-GCM"))
}

/// Returns the only token or key with `label`. Duplicate labels are an error, because wrapping and unwrapping could
/// then use different keys.
fn exactly_one<T>(what: &str, label: &str, mut found: Vec<T>) -> Result<T, CallError> {
    match (found.pop(), found.len()) {
        (Some(one), 0) => Ok(one),
        (None, _) => Err(CallError::Failed(format!("no {what} has the label {label:?}"))),
        (Some(_), more) => {
            Err(CallError::Failed(format!("{} {what}s have the label {label:?}: labels must be unique", more + 1)))
        }
    }
}

fn failed(what: &str) -> impl FnOnce(Error) -> CallError {
    move |error| match error {
        // Print only the error code, because the library's message for it is a whole paragraph of the standard.
        Error::Pkcs11(code, function) => CallError::Failed(format!("{what}: C_{function:?} returned {code:?}")),
        Error::LibraryLoading(error) => CallError::Failed(format!("{what}: {error}")),
        other => CallError::Failed(format!("{what}: {other}")),
    }
}
