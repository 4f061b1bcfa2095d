//! Decodes a file's bytes. Editors and shells do not always save UTF-8.

/// # Errors
/// Describes the encoding problem if the bytes are neither UTF-8 nor UTF-16 with a byte order mark.
pub(super) fn decode(bytes: Vec<u8>) -> Result<String, String> {
    let utf16 = |read: fn([u8; 2]) -> u16| {
        let units: Vec<u16> =
            bytes[2..].chunks_exact(2).map(|pair| read([pair[0], pair[1]])).collect();
        String::from_utf16(&units).map_err(|_| "is not valid UTF-16".to_owned())
    };
    match bytes.as_slice() {
        // PowerShell's `>` writes this encoding.
        [0xff, 0xfe, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] => utf16(u16::from_be_bytes),
        _ => String::from_utf8(bytes).map_err(|error| {
            let before = &error.as_bytes()[..error.utf8_error().valid_up_to()];
            let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
            format!("is not valid UTF-8 (line {line}), and may be Latin-1 or Windows-1252")
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings() {
        let little: Vec<u8> = "\u{feff}a = 'ü'".encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = "\u{feff}a = 'ü'".encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [little, big, "a = 'ü'".into()] {
            assert_eq!(decode(bytes).as_deref(), Ok("a = 'ü'"));
        }
        assert!(decode(b"a = 1\nb = '\xfc'".to_vec()).unwrap_err().contains("line 2"));
    }
}
