//! Copies of corrupt files, made before a repair changes them.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::{Report, is_segment};
use crate::broker::embedded::{
    checkpoint_file,
    log::{FileSystem, Os},
};

const PAGE_BYTES: usize = 4096;

/// Copies the checkpoint and the files with findings to a new numbered directory in `parent`, and returns that.
pub(crate) fn quarantine(directory: &Path, report: &Report, parent: &Path) -> io::Result<PathBuf> {
    let findings = |name: &str| {
        let path = directory.join(name);
        report.findings.iter().filter(move |finding| finding.path == path)
    };
    // Without a checkpoint, nothing refers to the older segments any more and the repair deletes them.
    let has_checkpoint =
        checkpoint_file::NAMES.iter().any(|name| directory.join(name).exists() && findings(name).all(|f| !f.lost));
    let all_segments = !has_checkpoint && report.findings.iter().any(|finding| finding.lost);
    let mut names = Os.list(directory)?;
    names.retain(|name| {
        checkpoint_file::NAMES.contains(&name.as_str()) || findings(name).next().is_some() || (all_segments && is_segment(name))
    });

    fs::create_dir_all(parent)?;
    let last = Os.list(parent)?.iter().filter_map(|name| name.parse::<u32>().ok()).max();
    let target = parent.join((u64::from(last.unwrap_or(0)) + 1).to_string());
    fs::create_dir(&target)?;
    // The copies contain messages and secrets.
    let copied = fs::set_permissions(&target, fs::metadata(directory)?.permissions())
        .and_then(|()| names.iter().try_for_each(|name| copy(&directory.join(name), &target.join(name))))
        .and_then(|()| {
            [target.as_path(), parent, parent.join("..").as_path()]
                .into_iter()
                .try_for_each(|path: &Path| Os.sync_directory(path))
        });
    copied.inspect_err(|_| drop(fs::remove_dir_all(&target)))?;
    Ok(target)
}

/// Pages that are zero or on bad sectors become holes.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let (source, target) = (Os.open_read_only(from)?, Os.create(to)?);
    let size = source.size()?;
    for offset in (0..size).step_by(PAGE_BYTES) {
        let mut page = [0; PAGE_BYTES];
        match source.read_at(&mut page, offset) {
            Ok(count) if page != [0; PAGE_BYTES] => target.write_all_at(&page[..count], offset)?,
            Err(error) if error.raw_os_error() != Some(libc::EIO) => return Err(error),
            _ => {}
        }
    }
    target.set_size(size)?;
    target.sync_all()
}
