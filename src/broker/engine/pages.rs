//! Reads all records of a kind, a page at a time.

use crate::broker::{Engine, EngineError, Kind, Record};

pub(crate) struct Pages<'a> {
    broker: &'a dyn Engine,
    kind: Kind,
    prefix: &'a str,
    /// `None` after the last page.
    after: Option<String>,
    unread: std::vec::IntoIter<Record>,
}

impl<'a> Pages<'a> {
    /// The records whose names begin with `prefix`, in the order of their names.
    pub fn new(broker: &'a dyn Engine, kind: Kind, prefix: &'a str) -> Self {
        Self { broker, kind, prefix, after: Some(String::new()), unread: Vec::new().into_iter() }
    }

    /// The next page; `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Vec<Record>>, EngineError> {
        let Some(after) = &self.after else { return Ok(None) };
        // A schema's record can have several megabytes.
        let size = if self.kind == Kind::Schema { 4 } else { 500 };
        let page = self.broker.list(self.kind, self.prefix, after, size).await?;
        self.after = page.get(size - 1).map(|last| last.name.clone());
        Ok(Some(page).filter(|page| !page.is_empty()))
    }

    /// The next record, for callers that do not use [`next`](Self::next). Other tasks run between two pages.
    pub async fn next_record(&mut self) -> Result<Option<Record>, EngineError> {
        if self.unread.len() == 0 {
            if self.after.as_ref().is_some_and(|after| !after.is_empty()) {
                tokio::task::yield_now().await;
            }
            self.unread = self.next().await?.unwrap_or_default().into_iter();
        }
        Ok(self.unread.next())
    }
}
