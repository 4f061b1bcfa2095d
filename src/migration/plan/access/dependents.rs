//! Finds the objects that use an outdated view or function, and so may show other rows at the
//! replica than at a source. `plan` restricts access to those objects too.
//!
//! The search compares names in the text of definitions, so it may report an object that only
//! mentions a similar name.

use crate::catalog::Catalog;
use crate::object::{Id, Kind, Object};
use crate::tokens::tokens;
use std::collections::BTreeMap;

/// Splits a text into lowercase words, ignoring quotes and punctuation.
fn words(text: &str) -> impl Iterator<Item = String> {
    let words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    words.filter(|word| !word.is_empty()).map(str::to_lowercase)
}

/// Returns the last word of `text` with `(` appended, which marks the word as a function's name.
fn call(text: &str) -> Option<String> {
    words(text).last().map(|word| word + "(")
}

/// Returns the names that an object may use. The server does not know what a function's body uses,
/// so each of its words may be a view, and each one before a parenthesis a function.
fn mentions(id: &Id, object: &Object) -> Vec<String> {
    match id.kind {
        Kind::Function => {
            words(&object.definition).chain(object.definition.split('(').filter_map(call)).collect()
        }
        Kind::View | Kind::MaterializedView | Kind::Policy => tokens(&object.definition)
            .filter(|token| token.starts_with('"'))
            .map(str::to_owned)
            .collect(),
        _ => Vec::new(),
    }
}

/// Returns the views and functions that use one of `names`, directly or indirectly, and the tables
/// whose policies do. The map's values are the elements of `names` that they depend on.
pub(crate) fn of<'a>(catalog: &'a Catalog, names: &[&'a str]) -> BTreeMap<&'a str, &'a str> {
    let mut found = BTreeMap::new();
    if names.is_empty() {
        return found;
    }

    // Index the objects by the names that their definitions mention.
    let mut users: BTreeMap<String, Vec<&Id>> = BTreeMap::new();
    for (id, object) in catalog.objects() {
        for mention in mentions(id, object) {
            users.entry(mention).or_default().push(id);
        }
    }

    // Follow the index transitively. Each pair has an object whose users are still to be found, and
    // the outdated object from which the search reached it.
    let mut pending: Vec<(&str, &str)> = names.iter().map(|name| (*name, *name)).collect();
    while let Some((name, cause)) = pending.pop() {
        let qualified = tokens(name).next().unwrap_or_default();
        // A function's name continues with the types of its arguments.
        let is_function = name != qualified;

        // A function's body is not normalized by the server, and may omit the schema and quotes.
        let bare = if is_function { call(qualified) } else { words(qualified).last() };
        let mut direct_users = users.remove(qualified).unwrap_or_default();
        if let Some(bare) = bare {
            direct_users.extend(users.remove(&bare).unwrap_or_default());
        }
        for user in direct_users {
            let is_new = found.insert(user.top_name(), cause).is_none();
            if is_new && user.kind != Kind::Policy {
                pending.push((&user.name, cause));
            }
        }
    }
    found
}
