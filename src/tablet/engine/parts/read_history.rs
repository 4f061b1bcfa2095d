//! Reading everything that happened to each key, up to a read point.

use super::keyspace::version_key;
use super::read::{GrowingPage, VersionReader};
use crate::mvcc::{KeyEvent, Stamp, history};
use crate::record::Key;
use crate::tablet::format::{StoredVersion, decode, decode_row};
use crate::tablet::keys::VersionKey;
use crate::tablet::store::{Read, Space};
use crate::tablet::{Result, VersionedRow};
use bytes::Bytes;

pub(super) fn read<V: Read>(
    reader: &VersionReader<V>,
    (from, below): (&[u8], &[u8]),
    is_of_one_key: bool,
    out: &mut GrowingPage,
) -> Result {
    let mut row: Vec<u8> = Vec::new();
    let mut versions: Vec<(Stamp, V::Slice)> = Vec::new();
    let mut held = 0;
    for entry in reader.view.scan(Space::Versions, from, below) {
        let (key, value) = entry?;
        let VersionKey { row: of, time, stream, .. } = version_key(key.as_ref())?;
        if of != row {
            if settle(reader, &row, &mut versions, out)? {
                return Ok(());
            }
            row.clear();
            row.extend_from_slice(of);
        }
        let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
        // A row that is written all the time has more versions than anyone wants to hold at once.
        if is_of_one_key {
            if version.position > reader.at.position {
                continue;
            }
            if held >= out.max_bytes {
                out.page.more_after = Some(Key(Bytes::copy_from_slice(&row)));
                break;
            }
            held += key.as_ref().len() + value.as_ref().len();
        }
        versions.push((version.stamp(time, stream), value));
    }
    let cut = out.page.more_after.take();
    settle(reader, &row, &mut versions, out)?;
    out.page.more_after = cut.or(out.page.more_after.take());
    Ok(())
}

/// Adds what happened to one key; whether the page is full.
fn settle<V: Read>(
    reader: &VersionReader<V>,
    row: &[u8],
    versions: &mut Vec<(Stamp, V::Slice)>,
    out: &mut GrowingPage,
) -> Result<bool> {
    let (chain, values): (Vec<_>, Vec<_>) = versions.drain(..).unzip();
    let key = Key(Bytes::copy_from_slice(row));
    let mut removed_from = None;
    for event in history(reader.table, &chain, reader.at, &reader.truncations) {
        match event {
            KeyEvent::Removed(by) => removed_from = Some(by),
            KeyEvent::Version(index) => {
                let (Some(stamp), Some(value)) = (chain.get(index), values.get(index)) else { continue };
                let of =
                    |row, time, position| VersionedRow { key: key.clone(), row, time, position, stream: stamp.stream };
                if let Some(by) = removed_from.take() {
                    out.page.rows.push(of(None, by.time, by.position));
                }
                let version: StoredVersion<'_> = decode("a version", value.as_ref())?;
                let cells = version.row.map(|row| decode_row(row.0)).transpose()?;
                out.page.rows.push(of(cells, stamp.time, stamp.position));
                out.bytes += value.as_ref().len() + row.len();
            }
        }
    }
    Ok(out.is_full())
}
