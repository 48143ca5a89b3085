use seams::Entropy;

/// Random bytes from `getrandom(2)`.
///
/// **Failure**: the call fails only on a kernel that does not have it, or in a broken sandbox before the pool is
/// initialised. Keys and nonces would then be guessable, so the process stops.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsEntropy;

impl OsEntropy {
    /// Returns random bytes straight from the OS. Use it only in code that never runs in the simulator.
    pub fn bytes<const N: usize>() -> [u8; N] {
        let mut bytes = [0; N];
        Self.fill(&mut bytes);
        bytes
    }
}

impl Entropy for OsEntropy {
    #[expect(clippy::disallowed_methods, reason = "this is the one place where real randomness enters")]
    fn fill(&self, bytes: &mut [u8]) {
        if let Err(error) = getrandom::fill(bytes) {
            tracing::error!(
                %error,
                "cannot get random bytes from the operating system; stopping, since keys and nonces would be guessable"
            );
            std::process::abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_randomly_generated_ids_differ() {
        assert_ne!(OsEntropy.id(), OsEntropy.id());
        assert_ne!(OsEntropy.id(), [0; 16]);
    }
}
