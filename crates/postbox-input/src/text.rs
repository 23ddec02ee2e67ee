//! Reads text files as editors and shells save them.
//!
//! Windows editors start UTF-8 with a byte order mark, and Windows PowerShell redirects output as UTF-16.

use std::io;
use std::path::Path;

/// Converts text that starts with a byte order mark to UTF-8 without the mark. Other bytes stay unchanged.
///
/// ```
/// assert_eq!(postbox_input::text::without_mark(b"\xFF\xFEo\0k\0".to_vec())?, b"ok");
/// # Ok::<(), std::io::Error>(())
/// ```
///
/// # Errors
/// The mark announces UTF-16, but the rest is not UTF-16.
pub fn without_mark(bytes: Vec<u8>) -> io::Result<Vec<u8>> {
    match &bytes[..] {
        [0xEF, 0xBB, 0xBF, rest @ ..] => Ok(rest.to_vec()),
        [0xFF, 0xFE, rest @ ..] => from_utf16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => from_utf16(rest, u16::from_be_bytes),
        _ => Ok(bytes),
    }
}

fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> io::Result<Vec<u8>> {
    let (pairs, odd) = bytes.as_chunks();
    let text = String::from_utf16(&Vec::from_iter(pairs.iter().copied().map(unit)));
    text.ok().filter(|_| odd.is_empty()).map(String::into_bytes).ok_or_else(not_text)
}

/// Decodes UTF-8, or UTF-16 that starts with a byte order mark.
///
/// # Errors
/// The bytes have another encoding.
pub fn decode(bytes: Vec<u8>) -> io::Result<String> {
    String::from_utf8(without_mark(bytes)?).map_err(|_| not_text())
}

/// Reads a text file. See [`decode`].
///
/// # Errors
/// The file cannot be read or decoded.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    decode(std::fs::read(path)?)
}

/// Reads a file that holds one value, such as a password or a URL. Trailing line breaks are not part of the value.
///
/// # Errors
/// The file cannot be read or decoded.
pub fn read_value(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(read(path)?.trim_end_matches(['\r', '\n']).to_owned())
}

/// Reads a file that need not be UTF-8, such as a certificate. See [`without_mark`].
///
/// # Errors
/// The file cannot be read.
pub fn read_bytes(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    without_mark(std::fs::read(path)?)
}

fn not_text() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the text is not valid UTF-8 or UTF-16")
}
