//! Overload resolution by PostgreSQL's rules ("Type Conversion" in its manual).

use super::{Body, ENTRIES, Overload};
use crate::error::{Result, SqlError, SqlState};
use crate::sql::errors::unsupported;
use crate::sql::types::cast::{common, is_implicit};
use crate::sql::types::{
    ANY, ANYARRAY, ANYELEMENT, ANYENUM, ANYNONARRAY, FOREIGN, TEXT, Type, UNKNOWN,
};
use rustc_hash::FxHashMap;
use std::sync::LazyLock;

static OVERLOADS: LazyLock<FxHashMap<&str, Vec<Overload>>> = LazyLock::new(|| {
    let mut overloads = FxHashMap::<_, Vec<_>>::default();
    for (names, signatures, body) in ENTRIES.into_iter().flatten() {
        for name in names.split(' ') {
            let parsed = signatures
                .split_ascii_whitespace()
                .map(|signature| overload(name, signature, *body));
            overloads.entry(name).or_default().extend(parsed);
        }
    }
    overloads
});

fn overload(name: &'static str, signature: &'static str, body: Body) -> Overload {
    let ty = |name: &str| Type::named(name.trim_end_matches('.')).unwrap_or(FOREIGN);
    let (parameters, results) = signature.split_once('>').unwrap_or_default();
    let results = results.split(',').map(|result| result.split_once(':').unwrap_or(("", result)));
    Overload {
        name,
        parameters: parameters.split_terminator(',').map(ty).collect(),
        is_variadic: parameters.ends_with("..."),
        results: results.map(|(name, result)| (name, ty(result))).collect(),
        body,
    }
}

pub struct Resolved {
    pub overload: &'static Overload,
    /// The types that the arguments are cast to.
    pub parameters: Vec<Type>,
    /// One unnamed result, or the named columns of a function that returns several.
    pub results: Vec<(&'static str, Type)>,
}

impl Overload {
    fn declared(&self, index: usize) -> Type {
        self.parameters.get(index).or(self.parameters.last()).copied().unwrap_or(ANY)
    }

    fn try_match(&'static self, given: &[Type]) -> Option<Resolved> {
        if given.len() != self.parameters.len()
            && !(self.is_variadic && given.len() > self.parameters.len())
        {
            return None;
        }
        let pairs = || given.iter().enumerate().map(|(index, ty)| (*ty, self.declared(index)));
        let elements = pairs().map(|pair| match pair {
            (ty, ANYELEMENT) => Some(ty),
            (ty, ANYENUM) => ty.is_enum().then_some(ty),
            (ty, ANYARRAY) if ty != UNKNOWN => ty.element(),
            _ => Some(UNKNOWN),
        });
        let element = common(elements.collect::<Option<Vec<_>>>()?).ok()?;
        let concrete =
            |declared| if declared == ANYARRAY { element.array() } else { Some(element) };
        let parameters = pairs().map(|(ty, declared)| match declared {
            ANY => Some(if ty == UNKNOWN { TEXT } else { ty }),
            ANYNONARRAY => ty.element().is_none().then_some(TEXT),
            ANYARRAY | ANYELEMENT | ANYENUM => concrete(declared),
            _ => is_implicit(ty, declared).then_some(declared),
        });
        let results = self.results.iter().map(|(name, ty)| match *ty {
            ANYARRAY | ANYELEMENT | ANYENUM => Some((*name, concrete(*ty)?)),
            ty => Some((*name, ty)),
        });
        let parameters = parameters.collect::<Option<_>>()?;
        let results = results.collect::<Option<_>>()?;
        Some(Resolved { overload: self, parameters, results })
    }
}

#[cfg(test)]
pub(super) fn all() -> impl Iterator<Item = &'static Overload> {
    OVERLOADS.values().flatten()
}

pub fn is_known(name: &str) -> bool {
    OVERLOADS.contains_key(name)
}

/// Keeps the candidates that have the most parameters that satisfy `predicate`.
fn keep_best(
    candidates: &mut Vec<Resolved>,
    given: &[Type],
    predicate: &dyn Fn(usize, Type, Type) -> bool,
) {
    let score = |it: &Resolved| {
        (0..given.len())
            .filter(|index| predicate(*index, given[*index], it.overload.declared(*index)))
            .count()
    };
    let best = candidates.iter().map(score).max();
    candidates.retain(|candidate| Some(score(candidate)) == best);
}

pub fn resolve(name: &str, given: &[Type]) -> Result<Resolved> {
    let is_operator = !name.contains(char::is_alphabetic);
    let mut candidates: Vec<_> =
        OVERLOADS.get(name).into_iter().flatten().filter_map(|it| it.try_match(given)).collect();
    let known = given.iter().copied().find(|ty| *ty != UNKNOWN);
    let has_only_known_type =
        |it: &Resolved| it.overload.parameters.iter().all(|ty| Some(*ty) == known);
    if is_operator && given.contains(&UNKNOWN) && candidates.iter().any(has_only_known_type) {
        candidates.retain(has_only_known_type);
    }
    keep_best(&mut candidates, given, &|_, ty, declared| ty == declared);
    keep_best(&mut candidates, given, &|_, ty, declared| {
        ty == declared || (declared.is_preferred() && declared.category() == ty.category())
    });
    keep_best(&mut candidates, given, &|_, ty, declared| ty == UNKNOWN && declared.is_string());
    let category = |at| {
        let mut all = candidates.iter().map(|it| it.overload.declared(at).category());
        all.next().filter(|first| all.all(|other| other == *first))
    };
    let categories: Vec<_> = (0..given.len()).map(category).collect();
    keep_best(&mut candidates, given, &|at, ty, it| {
        ty == UNKNOWN && it.is_preferred() && categories[at].is_some()
    });
    if let (Some(known), true) = (known, candidates.len() > 1) {
        let assumed: Vec<_> =
            given.iter().map(|ty| if *ty == UNKNOWN { known } else { *ty }).collect();
        if candidates.iter().any(|it| it.overload.try_match(&assumed).is_some()) {
            candidates.retain(|it| it.overload.try_match(&assumed).is_some());
        }
    }
    unique_candidate(candidates, name, given, is_operator)
}

fn unique_candidate(
    mut candidates: Vec<Resolved>,
    name: &str,
    given: &[Type],
    is_operator: bool,
) -> Result<Resolved> {
    let types = || given.iter().map(Type::to_string).collect::<Vec<_>>();
    let (code, problem) = match (candidates.pop(), candidates.is_empty()) {
        (Some(Resolved { overload: Overload { body: Body::Unsupported, .. }, .. }), true) => {
            return unsupported(format_args!("{name} for ({})", types().join(", ")));
        }
        (Some(resolved), true) => return Ok(resolved),
        (Some(_), false) => (SqlState::AMBIGUOUS_FUNCTION, "is not unique"),
        (None, _) => (SqlState::UNDEFINED_FUNCTION, "does not exist"),
    };
    let message = match (is_operator, given) {
        (true, [operand]) => format!("operator {problem}: {name} {operand}"),
        (true, _) => format!("operator {problem}: {}", types().join(&format!(" {name} "))),
        (false, _) => format!("function {name}({}) {problem}", types().join(", ")),
    };
    Err(SqlError::new(code, message).with_hint(
        "You might need to add explicit type casts. See docs/reference/sql.md for the supported functions.",
    ))
}

#[cfg(test)]
mod tests {
    use super::{FOREIGN, OVERLOADS};

    #[test]
    fn every_signature_names_types_that_exist() {
        for overload in OVERLOADS.values().flatten() {
            let mut types =
                overload.parameters.iter().chain(overload.results.iter().map(|(_, ty)| ty));
            assert!(types.all(|ty| *ty != FOREIGN), "{}", overload.name);
        }
    }
}
