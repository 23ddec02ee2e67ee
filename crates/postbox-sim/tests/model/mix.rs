//! A hasher that is fast in unoptimized builds. The checker hashes every state.

use std::hash::{Hash, Hasher};

/// SplitMix64 (Steele et al. 2014) over words.
pub(crate) struct Mix(u64);

impl Mix {
    pub(crate) fn of(value: &impl Hash) -> u64 {
        let mut mix = Mix(0);
        value.hash(&mut mix);
        mix.0
    }
}

impl Hasher for Mix {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write_u64(&mut self, n: u64) {
        let z = (self.0 ^ n).wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.0 = z ^ (z >> 31);
    }

    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.write_u64(u64::from_le_bytes(word));
        }
    }
}
