//! The command and the console have the same options under different names. A text that advises one takes the name from here.

use crate::recovery::partial::Remedies;

#[derive(Clone, Copy, Default)]
pub(crate) enum FrontEnd {
    #[default]
    Command,
    Console,
}

/// Each field is part of a sentence.
pub(crate) struct Wording {
    pub remedies: Remedies,
    /// The option that names a copy.
    pub rename_option: &'static str,
    pub add_paused: &'static str,
    pub discard: &'static str,
    /// What lists the changes.
    pub list: &'static str,
    /// Selects the change with an ID.
    pub select: fn(&str) -> String,
}

static COMMAND: Wording = Wording {
    remedies: Remedies {
        rename: "undo it under another name with --as NAME",
        append: "--append",
        pause: "Run `landline subscriptions pause`",
    },
    rename_option: "--as",
    add_paused: "Add --paused",
    discard: "use --discard",
    list: "`landline undo`",
    select: |id| format!("add --id {id}"),
};

static CONSOLE: Wording = Wording {
    remedies: Remedies { rename: "undo it under another ID", append: "“Add behind its backlog”", pause: "Pause it" },
    rename_option: "The other ID",
    add_paused: "Select “Pause push and export”",
    discard: "discard this change",
    list: "The Undo page",
    select: |_| "open it from the Undo page".into(),
};

impl FrontEnd {
    pub fn wording(self) -> &'static Wording {
        match self {
            Self::Command => &COMMAND,
            Self::Console => &CONSOLE,
        }
    }
}
