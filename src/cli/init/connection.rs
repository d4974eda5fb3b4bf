//! A shell file that points the commands at the installation.

use super::{
    PASSWORD,
    directory::NewFile,
    host,
    setup::{Platform, Setup},
};
use crate::cli::variables::{ADMIN, CA_FILE, ENDPOINT, KEY_FILE, PASSWORD_FILE};

pub(super) const NAME: &str = "connection.sh";

const PURPOSE_OF_COMMENTS: &str = "# Each line ends in a comment, so that the file also works with Windows line endings.\n";

pub(super) fn file(setup: &Setup) -> NewFile {
    NewFile::public(NAME, "sets the commands' connection options", with_comments(&script(setup)))
}

/// The text of an existing file, with the comments that release 0.9.0 did not write. A file that was edited stays as it is.
pub(super) fn completed(text: String, setup: &Setup) -> String {
    if text == script(setup) { with_comments(&text) } else { text }
}

/// A checkout with `core.autocrlf` ends each line with a carriage return, which a shell ignores only in a comment.
fn with_comments(script: &str) -> String {
    let lines = script.lines().flat_map(|line| [line, if line.contains("# ") { "\n" } else { " #\n" }]);
    lines.chain([PURPOSE_OF_COMMENTS]).collect()
}

fn script(setup: &Setup) -> String {
    let (condition, endpoint, admin) = match setup.platform {
        Platform::Kubernetes(_) => {
            ("kubectl must forward the ports 8085 and 9090.", "localhost:8085".into(), "localhost:9090".into())
        }
        Platform::Host => ("The addresses are for commands on the host.", setup.endpoint(), host::admin_address(setup)),
    };

    format!(
        r#"# Run `. ./{NAME}` in this directory. {condition}
[ -f init.json ] || {{ echo "{NAME}: run this in its own directory" >&2; return 1; }}
export {ENDPOINT}=https://{endpoint}
export {ADMIN}=https://{admin}
export {CA_FILE}="$PWD/ca.crt"
export {KEY_FILE}="$PWD/admin.json"
export {PASSWORD_FILE}="$PWD/{PASSWORD}"
[ -f {PASSWORD} ] || unset {PASSWORD_FILE}  # the key alone is enough
"#
    )
}
