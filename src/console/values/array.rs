//! The binary format of arrays.

use crate::limits::CONSOLE_MESSAGE_BYTES_MAX;
use untorn_core::pg_text::array::{DIMENSIONS_MAX, TextArray};

pub fn to_binary(text: &str, element: u32, write: fn(&str) -> Option<Vec<u8>>) -> Option<Vec<u8>> {
    let TextArray { dimensions, elements } = TextArray::parse(text, usize::MAX).ok()?;
    let head = [dimensions.len() as u32, elements.contains(&None).into(), element];
    let dimensions =
        dimensions.iter().flat_map(|(length, first)| [*length as u32, first.cast_unsigned()]);
    let mut bytes: Vec<u8> =
        head.into_iter().chain(dimensions).flat_map(u32::to_be_bytes).collect();
    for value in &elements {
        let value = match value {
            Some(text) => Some(write(text)?),
            None => None,
        };
        bytes.extend(value.as_ref().map_or(-1, |value| value.len() as i32).to_be_bytes());
        bytes.extend(value.unwrap_or_default());
    }
    Some(bytes)
}

pub fn to_text(
    mut bytes: &[u8],
    element: u32,
    read: fn(&[u8]) -> Option<String>,
) -> Option<String> {
    let bytes = &mut bytes;
    let depth = usize::try_from(read_i32(bytes)?).ok()?;
    let _has_nulls = read_i32(bytes)?;
    let element_oid = read_i32(bytes)?;
    if depth > DIMENSIONS_MAX || element_oid.cast_unsigned() != element {
        return None;
    }
    let dimensions =
        (0..depth).map(|_| Some((usize::try_from(read_i32(bytes)?).ok()?, read_i32(bytes)?)));
    let mut array =
        TextArray { dimensions: dimensions.collect::<Option<_>>()?, elements: Vec::new() };
    let count = array
        .dimensions
        .iter()
        .try_fold(depth.min(1), |count, (length, _)| count.checked_mul(*length))?;
    // Limit the output size: ten bytes of a `numeric` can expand to 100,000 digits.
    let mut remaining = CONSOLE_MESSAGE_BYTES_MAX;
    for _ in 0..count {
        let value = match usize::try_from(read_i32(bytes)?) {
            Ok(length) => Some(read(bytes.split_off(..length)?)?),
            Err(_) => None,
        };
        remaining = remaining.checked_sub(value.as_ref().map_or(0, String::len))?;
        array.elements.push(value);
    }
    bytes.is_empty().then(|| array.print())
}

fn read_i32(bytes: &mut &[u8]) -> Option<i32> {
    Some(i32::from_be_bytes(bytes.split_off(..4)?.try_into().ok()?))
}
