//! The node's name, which marks the leases it gives.

use std::{fs, io, path::Path};

use rand::{Rng, distr::slice::Choose};

use crate::broker::factory::create_data_directory;

/// File in the data folder that keeps a random name over restarts.
const FILE: &str = "node_id";
/// Without vowels no words come out.
const LETTERS: &[u8] = b"bcdfghjkmnpqrstvwxz23456789";
/// 27^8 names: with a thousand nodes the odds that two share one are about one in half a million.
const LETTER_COUNT: usize = 8;

/// Returns the configured ID, or else the one in the data directory. A missing or corrupt file gets a new random ID: any ID
/// will do, so that file never prevents a start, even on a full disk.
///
/// # Errors
/// If the process may not access the file.
pub fn id(set: &str, data_folder: Option<&Path>) -> io::Result<String> {
    if !set.is_empty() {
        return Ok(set.to_owned());
    }
    let Some(folder) = data_folder else { return Ok(random()) };
    let path = folder.join(FILE);
    match fs::read_to_string(&path) {
        Ok(kept) if is_legal(kept.trim()) => return Ok(kept.trim().to_owned()),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        _ => tracing::warn!("{} is corrupt; generating a new node ID", path.display()),
    }
    let id = random();
    if let Err(error) = create_data_directory(folder).and_then(|()| fs::write(&path, format!("{id}\n"))) {
        tracing::warn!("cannot write {}: {error}; the node ID will change at the next start", path.display());
    }
    Ok(id)
}

fn is_legal(kept: &str) -> bool {
    kept.len() == LETTER_COUNT && kept.bytes().all(|b| LETTERS.contains(&b))
}

fn random() -> String {
    // LETTERS is not empty, so there is always something to choose from.
    let Ok(letters) = Choose::new(LETTERS) else { return String::new() };
    rand::rng().sample_iter(letters).take(LETTER_COUNT).map(|&letter| char::from(letter)).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_random_name_is_kept_in_the_data_folder() {
        let folder = tempfile::tempdir().unwrap();
        let first = id("", Some(folder.path())).unwrap();
        assert!(is_legal(&first), "{first}");
        assert_eq!(id("", Some(folder.path())).unwrap(), first);
        assert_ne!(id("", None).unwrap(), id("", None).unwrap());
    }

    #[test]
    fn a_set_name_wins_and_a_damaged_file_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(id("node-a", Some(folder.path())).unwrap(), "node-a");
        assert!(!folder.path().join(FILE).exists());
        for corrupt in [&b"\0\0"[..], b"\xe2cdfghjk\n"] {
            fs::write(folder.path().join(FILE), corrupt).unwrap();
            let id_now = id("", Some(folder.path())).unwrap();
            assert!(is_legal(&id_now));
            assert_eq!(id("", Some(folder.path())).unwrap(), id_now);
        }
    }

    #[test]
    fn a_file_that_cannot_be_replaced_does_not_prevent_the_start() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join(FILE)).unwrap();
        assert!(is_legal(&id("", Some(folder.path())).unwrap()));
    }
}
