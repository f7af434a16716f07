//! Decides whether a key may use a shared folder: only the sole newest key of a family may.
//!
//! Each exchange announces its key with an empty file, the *announcement*, which is never deleted.
//! A store that has seen the announcement of a rival (see `keys/key_family.rs`) is *stopped* in all
//! folders, until it has that key or a later one. New writes would otherwise reach whoever a
//! rotation has excluded, and erased data could return.
//!
//! An announcement that is far ahead, or that is not authenticated, only *pauses* the folder that
//! holds it. Nobody without a key of the family can therefore change a store.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;

use super::folder::{Folder, Scan};
use crate::keys::{KeyId, file_names};

/// The standing of a store's key in one folder.
pub enum Standing {
    /// The key may use the folder, and the files under these keys are to be cleaned up.
    Newest(BTreeSet<KeyId>),
    /// The store is stopped or the folder is paused. Holds the explanation for the user.
    Outdated(String),
    /// Only other families use the folder. Nothing was announced.
    Foreign,
}

/// Announces the store's key in `folder`, and compares it with the other keys there.
pub fn announce(folder: &Folder, scan: &Scan) -> io::Result<Standing> {
    let key_file = &folder.key_file;
    let key = key_file.key();
    let names = file_names(&folder.path)?;
    let announcements: Vec<_> = names
        .iter()
        .filter_map(|name| key.parse_announcement(name))
        .collect();

    let earlier = announcements
        .iter()
        .filter(|announcement| announcement.lead < 0);
    let mut replaced: BTreeSet<_> = earlier.map(|announcement| announcement.id).collect();
    let former = key_file.former_keys()?;
    replaced.extend(
        former
            .iter()
            .filter(|former| former.is_of_family)
            .map(|former| former.naming.id),
    );
    // A rotation that failed has recorded the current key as a former one.
    replaced.remove(&folder.key_id());

    // The name of a shared store's subdirectory identifies the family.
    let has_family = key_file.is_shared()
        || !announcements.is_empty()
        || !scan.by_space.is_empty()
        || scan
            .other_keys
            .iter()
            .any(|file| replaced.contains(&file.key_id));
    if !has_family && scan.other_keys.iter().any(|file| !file.is_own) {
        return Ok(Standing::Foreign);
    }

    // The announcement may exist. A folder that cannot be written can still be read, and the
    // exchange reports it when there is something to send.
    let _ = File::create_new(folder.path.join(key.announcement_name()));
    let unauthenticated = unauthenticated_rival(folder, &names);
    if let Some(store) = key_file.store() {
        key.save_rivals(store, &announcements)?;
    }

    let rival = announcements
        .iter()
        .find(|announcement| key.is_rival(announcement));
    let (join, rotate) = if key_file.is_shared() {
        ("join", "--memory NAME invite --rotate")
    } else {
        ("join --replace", "invite --rotate")
    };
    let last_resort = if key.saved_rival(key_file.store())?.is_some() {
        format!("or you were locking someone out, run `{rotate}` here and join on all others")
    } else if let Some(name) = rival.map(|rival| &rival.name).or(unauthenticated) {
        format!("use an empty remote, because the file {name} pauses this one")
    } else {
        // The files of any former key may hold erased data, because some recorded rotations changed
        // the family. A cluster that still uses such a key is not stopped, and writes them again.
        replaced.extend(former.iter().map(|former| former.naming.id));
        return Ok(Standing::Newest(replaced));
    };
    Ok(Standing::Outdated(format!(
        "another machine has replaced the key, so nothing was sent or received: ask for a new \
         ticket from a machine that you trust, and run `{join}`. If that does not help, \
         {last_resort}"
    )))
}

/// Returns an unauthenticated announcement among `names` that pauses the current key. No exchange
/// writes these files, but a stored one may be a folder's only sign that its key was replaced.
///
/// The folder of a shared store can have `key-GENERATION-FINGERPRINT` for each key that was used.
/// Any other atomic folder can have `replaced-KEYID` for each key that was replaced.
fn unauthenticated_rival<'a>(folder: &Folder, names: &'a [String]) -> Option<&'a String> {
    if folder.key_file.is_shared() {
        let key = folder.key_file.key();
        let fingerprint = blake3::derive_key("consilience 2 exchange: marker", &key.bytes);
        let fingerprint = blake3::Hash::from(fingerprint).to_hex();
        let own = format!("key-{}-{}", key.generation, &fingerprint[..16]);

        let generation_of = |name: &str| {
            let (generation, rest) = name.strip_prefix("key-")?.split_once('-')?;
            // A sync tool's copy of this node's own announcement has a longer name.
            generation.parse().ok().filter(|_| rest.len() == 16)
        };
        names
            .iter()
            .find(|name| **name != own && generation_of(name) >= Some(key.generation))
    } else if folder.is_atomic {
        let own = format!("replaced-{:016x}", u64::from_be_bytes(folder.key_id()));
        names.iter().find(|name| **name == own)
    } else {
        None
    }
}
