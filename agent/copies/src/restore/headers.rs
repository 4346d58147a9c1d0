//! Finds the blobs of a lost index file. Each pack ends with a list of its own blobs, which restic
//! calls its header.

use crate::{
    Error, GET_BYTES_MAX,
    check::all_packs,
    format::{BlobKind, Id, IndexBlob, IndexPack},
    repository::{Repository, id_of, read_error},
};

/// Adds to the loaded index the packs that no index file lists, so that a restore survives the loss
/// of an index file. Each pack ends with a header that lists its blobs. A pack whose header is
/// damaged is skipped.
pub(super) fn complete_index(repository: &mut Repository<'_>) -> Result<(), Error> {
    let listed = repository.index.packs();
    for (name, length) in all_packs(repository.storage)? {
        let Some(id) = id_of(&name) else { continue };
        let is_listed = listed.binary_search_by_key(&id, |(id, _)| *id).is_ok();
        if is_listed {
            continue;
        }
        match header(repository, &name, length) {
            Ok(Some(blobs)) => repository.index.load(vec![IndexPack { id, blobs }]),
            Ok(None) | Err(Error::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    repository.index.sort();
    Ok(())
}

/// Reads the list of blobs at the end of the pack `name`. Returns `None` if the list is damaged.
fn header(
    repository: &mut Repository<'_>,
    name: &str,
    length: u64,
) -> Result<Option<Vec<IndexBlob>>, Error> {
    // The last four bytes of a pack give the length of its header.
    let end = length.saturating_sub(4);
    let length_field = repository.storage.get(name, end, 4).map_err(read_error(name))?;
    let header_length = length_field
        .first_chunk()
        .map_or(0, |header_length| u64::from(u32::from_le_bytes(*header_length)));
    if !(1..=end.min(GET_BYTES_MAX)).contains(&header_length) {
        return Ok(None);
    }

    let mut sealed = repository
        .storage
        .get(name, end - header_length, header_length)
        .map_err(read_error(name))?;
    Ok(repository.key.open(&mut sealed).and_then(|header| parse(header)))
}

/// Parses a decrypted pack header. Each blob has a byte of flags (1: a tree, 2: compressed), its
/// stored length, its plain length if it is compressed, and its id.
fn parse(mut header: &[u8]) -> Option<Vec<IndexBlob>> {
    let mut blobs = Vec::new();
    let mut offset = 0_u32;
    while let Some([flags]) = take(&mut header) {
        let length = u32::from_le_bytes(take(&mut header)?);
        let uncompressed_length =
            if flags & 2 == 0 { 0 } else { u32::from_le_bytes(take(&mut header)?) };
        let kind = if flags & 1 == 0 { BlobKind::Data } else { BlobKind::Tree };
        blobs.push(IndexBlob {
            id: Id(take(&mut header)?),
            kind,
            offset,
            length,
            uncompressed_length,
        });
        offset = offset.checked_add(length)?;
    }
    Some(blobs)
}

/// Removes the first `N` bytes from `bytes`, and returns them.
fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}
