//! An interface to randomness.

/// A source of random bytes: unpredictable in production, and derived from a seed in the simulation.
pub trait Entropy: Send + Sync + 'static {
    /// Fills `bytes`. If the source fails, the process stops, because no caller could continue safely.
    fn fill(&self, bytes: &mut [u8]);

    fn id(&self) -> [u8; 16] {
        let mut bytes = [0; 16];
        self.fill(&mut bytes);
        bytes
    }

    fn number(&self) -> u64 {
        let mut bytes = [0; 8];
        self.fill(&mut bytes);
        u64::from_le_bytes(bytes)
    }
}
