//! Identifies Kafka requests in a client's byte stream, so that the TCP proxy can count them.

const API_KEY_BYTES: usize = 2;
/// A request's length and its API key.
const HEADER_BYTES: usize = 4 + API_KEY_BYTES;

/// A Kafka request type. The discriminant is its API key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    Produce = 0,
    Metadata = 3,
    InitProducerId = 22,
}

/// An incremental parser for one connection. Each request starts with a 4-byte length and a 2-byte API key.
#[derive(Default)]
pub(super) struct Requests {
    /// The part of the next header that has arrived.
    header: Vec<u8>,
    /// The bytes to skip before the next header starts.
    body_remaining: usize,
}

impl Requests {
    /// Consumes `bytes` and returns the API keys of the request headers that they complete.
    pub(super) fn api_keys(&mut self, mut bytes: &[u8]) -> Vec<u16> {
        let mut api_keys = Vec::new();
        loop {
            let skipped = self.body_remaining.min(bytes.len());
            self.body_remaining -= skipped;
            bytes = &bytes[skipped..];

            let copied = (HEADER_BYTES - self.header.len()).min(bytes.len());
            self.header.extend_from_slice(&bytes[..copied]);
            bytes = &bytes[copied..];

            let &[a, b, c, d, key_high, key_low] = &self.header[..] else { return api_keys };
            let length = u32::from_be_bytes([a, b, c, d]) as usize;
            api_keys.push(u16::from_be_bytes([key_high, key_low]));
            // The length includes the API key, which was consumed with the header.
            self.body_remaining = length.saturating_sub(API_KEY_BYTES);
            self.header.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_found_with_any_chunk_size() {
        let mut stream = Vec::new();
        for (api_key, body) in [(3_u8, 0), (22, 1), (0, 300), (3, 7)] {
            stream.extend_from_slice(&u32::to_be_bytes(2 + body));
            stream.extend_from_slice(&[0, api_key]);
            stream.extend(std::iter::repeat_n(3, body as usize));
        }

        for size in 1..=stream.len() {
            let mut requests = Requests::default();
            let api_keys: Vec<u16> = stream.chunks(size).flat_map(|piece| requests.api_keys(piece)).collect();
            assert_eq!(api_keys, [3, 22, 0, 3], "in pieces of {size}");
        }
    }
}
