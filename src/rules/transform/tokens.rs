//! Splits JavaScript into words, strings and single marks, without comments. It accepts any text.

/// After these, a slash begins a regular expression, as it does after every mark but a closing bracket.
const KEYWORDS: [&str; 5] = ["return", "typeof", "case", "else", "of"];

#[derive(Debug)]
pub(super) struct Token<'code> {
    /// Without the delimiters of a string.
    pub text: &'code str,
    /// Also true for a regular expression, and for each piece of a template.
    pub is_string: bool,
    pub offset: usize,
}

impl Token<'_> {
    pub fn is(&self, word_or_mark: &str) -> bool {
        !self.is_string && self.text == word_or_mark
    }

    fn ends_a_value(&self) -> bool {
        self.is_string || self.is(")") || self.is("]") || self.text.starts_with(is_in_word) && !KEYWORDS.contains(&self.text)
    }
}

fn is_in_word(character: char) -> bool {
    character.is_alphanumeric() || character == '_' || character == '$'
}

pub(super) fn tokens(code: &str) -> Vec<Token<'_>> {
    let mut tokens: Vec<Token<'_>> = Vec::new();
    // For each open brace, whether it began an expression in a template.
    let mut braces: Vec<bool> = Vec::new();
    let mut offset = 0;

    while let Some(first) = code[offset..].chars().next() {
        let rest = &code[offset..];
        let through = |end: &str| rest[2..].find(end).map_or(rest.len(), |at| 2 + at + end.len());
        let delimiter = match first {
            '\'' | '"' | '`' => Some(first),
            '}' => braces.pop().unwrap_or_default().then_some('`'),
            '/' if !tokens.last().is_some_and(Token::ends_a_value) => Some(first),
            _ => None,
        };

        offset += if rest.starts_with("//") {
            through("\n")
        } else if rest.starts_with("/*") {
            through("*/")
        } else if let Some(delimiter) = delimiter {
            let (text, end) = delimited(&rest[1..], delimiter);
            tokens.push(Token { text, is_string: true, offset });
            if end == "${" {
                braces.push(true);
            }
            1 + text.len() + end.len()
        } else {
            let length = rest.find(|character| !is_in_word(character)).unwrap_or(rest.len()).max(first.len_utf8());
            if first == '{' {
                braces.push(false);
            }
            if !first.is_whitespace() {
                tokens.push(Token { text: &rest[..length], is_string: false, offset });
            }
            length
        };
    }
    tokens
}

/// The content of a literal, and what ends it. Only a template spans lines, which limits the harm of a misread slash.
fn delimited(text: &str, delimiter: char) -> (&str, &str) {
    let mut characters = text.char_indices();
    let mut is_in_class = false;

    while let Some((at, character)) = characters.next() {
        match character {
            '\\' => _ = characters.next(),
            '[' | ']' if delimiter == '/' => is_in_class = character == '[',
            '$' if delimiter == '`' && text[at..].starts_with("${") => return (&text[..at], "${"),
            '\n' if delimiter != '`' => return (&text[..at], "\n"),
            _ if character == delimiter && !is_in_class => return (&text[..at], &text[at..=at]),
            _ => {}
        }
    }
    (text, "")
}
