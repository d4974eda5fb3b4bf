//! The two forms of a connection string: a URL, and `keyword=value` pairs. Errors quote nothing that may be a password.

use percent_encoding::percent_decode_str;

use super::{Parameters, keywords};

pub fn is_keyword_string(text: &str) -> bool {
    text.split_once('=').is_some_and(|(name, _)| keywords::is_known(name.trim()))
}

/// An empty value is kept, because it hides the default of a service file or an environment variable.
pub fn parse(text: &str) -> Result<Parameters, String> {
    let is_url = !is_keyword_string(text);
    let (mut given, mut follows_secret) = (Parameters::new(), false);
    for (index, (name, value)) in if is_url { url_pairs(text)? } else { keyword_pairs(text)? }.into_iter().enumerate() {
        let in_address = is_url && index < ADDRESS_PARTS;
        // The server would quote it as part of an unknown user or database.
        if !keywords::is_secret(&name) && value.to_ascii_lowercase().contains("password=") {
            return Err(if is_url { "parameters must follow a ? and be separated by &" } else { SEPARATORS }.into());
        }
        if !keywords::is_known(&name) && !value.is_empty() {
            let is_word = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte));
            return Err(if is_word && !follows_secret {
                format!("unknown parameter {name}")
            } else {
                "a parameter is unknown; its name is not shown because it may be part of a password".into()
            });
        }
        follows_secret |= keywords::is_secret(&name) && !in_address;
        let value = if is_url { decode(&value).ok_or_else(|| format!("{name} is not valid UTF-8"))? } else { value };
        let (name, value) = canonical(name, value);
        if !value.is_empty() || !is_url || !in_address && !given.contains_key(&name) {
            given.insert(name, value);
        }
    }
    Ok(given)
}

/// Replaces the obsolete `requiressl`.
pub fn canonical(name: String, value: String) -> (String, String) {
    match name.as_str() {
        "requiressl" => ("sslmode".into(), if value.starts_with('1') { "require" } else { "prefer" }.into()),
        _ => (name, value),
    }
}

const SEPARATORS: &str = "parameters must have the form name=value and be separated by spaces";
/// The pairs that come from before a URL's query.
const ADDRESS_PARTS: usize = 5;

fn decode(text: &str) -> Option<String> {
    percent_decode_str(text).decode_utf8().ok().map(Into::into)
}

/// Flattens a URL into keywords. The values are still percent-encoded.
fn url_pairs(url: &str) -> Result<Vec<(String, String)>, String> {
    let (_, rest) = url.split_once("://").ok_or("the URL must begin with postgres://")?;
    let (credentials, rest) = match rest.split('/').next().and_then(|authority| authority.rfind('@')) {
        Some(at) => (&rest[..at], &rest[at + 1..]),
        None => ("", rest),
    };
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (addresses, database) = rest.split_once('/').unwrap_or((rest, ""));
    if database.contains('@') {
        return Err("special characters in the password and the database name must be percent-encoded".into());
    }
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let (names, ports): (Vec<_>, Vec<_>) = addresses.split(',').map(split_address).unzip();
    let (names, ports) = (names.join(","), ports.join(","));
    let address: [_; ADDRESS_PARTS] =
        [("user", user), ("password", password), ("dbname", database), ("host", &names), ("port", &ports)];
    let mut pairs = address.to_vec();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        pairs.push(match pair.split_once('=').ok_or("each parameter must have the form name=value")? {
            // JDBC's spelling.
            ("ssl", "true") => ("sslmode", "require"),
            pair => pair,
        });
    }
    Ok(pairs.into_iter().map(|(name, value)| (name.into(), value.into())).collect())
}

fn split_address(address: &str) -> (&str, &str) {
    match address.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((name, port)) => (name, port.strip_prefix(':').unwrap_or(port)),
        None => address.split_once(':').unwrap_or((address, "")),
    }
}

/// A value ends at white space unless it is in single quotes. A backslash escapes the next character.
fn keyword_pairs(text: &str) -> Result<Vec<(String, String)>, String> {
    let (mut pairs, mut rest) = (Vec::new(), text.trim_ascii_start());
    while !rest.is_empty() {
        let (name, after) = rest.split_once('=').ok_or(SEPARATORS)?;
        let after = after.trim_ascii_start();
        let quoted = after.strip_prefix('\'');
        let (mut value, mut characters) = (String::new(), quoted.unwrap_or(after).chars());
        loop {
            match (characters.next(), quoted.is_some()) {
                (Some('\\'), _) => value.extend(characters.next()),
                (None, true) => return Err("a quoted value has no closing quote".into()),
                (Some('\''), true) | (None, false) => break,
                (Some(space), false) if space.is_ascii_whitespace() => break,
                (Some(character), _) => value.push(character),
            }
        }
        pairs.push((name.trim_ascii_end().to_owned(), value));
        rest = characters.as_str().trim_ascii_start();
    }
    Ok(pairs)
}
