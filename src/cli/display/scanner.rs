//! The tokens that formats, filters and field names share.

use super::SyntaxError;
use crate::model::text::clipped;

#[derive(Clone, Copy)]
pub(super) struct Scanner<'a> {
    rest: &'a str,
}

impl<'a> Scanner<'a> {
    pub fn new(text: &'a str) -> Self {
        Self { rest: text }
    }

    pub fn skip_spaces(&mut self) -> &mut Self {
        self.rest = self.rest.trim_start();
        self
    }

    pub fn is_at_end(&self) -> bool {
        self.rest.is_empty()
    }

    pub fn is_at(&self, text: &str) -> bool {
        self.rest.starts_with(text)
    }

    /// Consumes `text` if it comes next.
    pub fn take(&mut self, text: &str) -> bool {
        self.rest.strip_prefix(text).map(|rest| self.rest = rest).is_some()
    }

    /// Consumes a word such as `AND` if it stands alone.
    pub fn take_keyword(&mut self, word: &str) -> bool {
        let after = self.skip_spaces().rest.strip_prefix(word);
        after.is_some_and(|after| after.chars().next().is_none_or(|next| next.is_whitespace() || next == '(')) && self.take(word)
    }

    pub fn expect(&mut self, text: &str) -> Result<(), SyntaxError> {
        if self.skip_spaces().take(text) { Ok(()) } else { Err(self.error(&format!("expected {text}"))) }
    }

    pub fn expect_end(&mut self) -> Result<(), SyntaxError> {
        if self.skip_spaces().is_at_end() { Ok(()) } else { Err(self.error("unexpected text")) }
    }

    pub fn error(&self, what: &str) -> SyntaxError {
        let problem = what.to_owned();
        if self.is_at_end() {
            SyntaxError::UnexpectedEnd { problem }
        } else {
            SyntaxError::UnexpectedText { problem, rest: clipped(self.rest).into_owned() }
        }
    }

    /// Reads up to a space or one of `terminators` outside quotes. A backslash escapes only a quote or another backslash.
    /// Returns `None` if there is neither text nor a pair of quotes.
    pub fn token(&mut self, terminators: &str) -> Result<Option<String>, SyntaxError> {
        let start = *self.skip_spaces();
        let mut token: Option<String> = None;
        let mut quote = None;
        while let Some(character) = self.rest.chars().next() {
            if quote.is_none() && (character.is_whitespace() || terminators.contains(character)) {
                break;
            }
            self.rest = &self.rest[character.len_utf8()..];
            let text = token.get_or_insert_default();
            match (character, self.rest.chars().next()) {
                ('\\', Some(escaped)) => {
                    let is_special = escaped == '\\' || quote.map_or(matches!(escaped, '"' | '\''), |quote| escaped == quote);
                    text.extend((!is_special).then_some('\\'));
                    text.push(escaped);
                    self.rest = &self.rest[escaped.len_utf8()..];
                }
                _ if quote == Some(character) => quote = None,
                ('"' | '\'', _) if quote.is_none() => quote = Some(character),
                _ => text.push(character),
            }
        }
        if quote.is_some() { Err(start.error("a quote is not closed")) } else { Ok(token) }
    }

    /// Reads items that are separated by commas, and then `end`.
    pub fn list<T>(
        &mut self,
        end: &str,
        mut item: impl FnMut(&mut Self) -> Result<T, SyntaxError>,
    ) -> Result<Vec<T>, SyntaxError> {
        let mut items = Vec::new();
        while !self.skip_spaces().take(end) {
            if !items.is_empty() && !self.take(",") {
                return Err(self.error(&format!("expected a comma or {end}")));
            }
            items.push(item(self.skip_spaces())?);
        }
        Ok(items)
    }

    /// Reads `NAME` or `NAME=VALUE`.
    pub fn attribute(&mut self, terminators: &str) -> Result<(String, Option<String>), SyntaxError> {
        let name = self.token(&format!("={terminators}"))?.ok_or_else(|| self.error("expected a name"))?;
        let value = self.take("=").then(|| self.token(terminators)).transpose()?;
        Ok((name, value.map(Option::unwrap_or_default)))
    }
}
