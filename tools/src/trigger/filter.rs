//! Lambda's filter patterns, which have EventBridge's syntax.

use std::borrow::Cow;
use std::cmp::Ordering;

use serde_json::{Map, Value};

/// A test of a record, or of a value in it.
#[derive(Clone, Debug)]
pub(super) enum Pattern {
    All(Vec<Pattern>),
    Any(Vec<Pattern>),
    /// The name has no dot: as in EventBridge, `a.b` is the member `b` of `a`, in patterns and in records.
    Member(String, Box<Pattern>),
    /// Only a leaf exists, and no object.
    Exists(bool),
    Equal(Value),
    AnythingBut(Box<Pattern>),
    /// A string with these parts, and anything between them.
    Parts(Vec<String>),
    /// Tests a string in lower case.
    Lowered(Box<Pattern>),
    /// A number that compares with the bound in one of these ways.
    Numeric(&'static [Ordering], f64),
}

type Parsed = Result<Pattern, String>;

impl Pattern {
    pub(super) fn parse(text: &str) -> Parsed {
        object(&serde_json::from_str(text).map_err(|error| format!("not JSON: {error}"))?)
    }

    /// A list matches if one of its elements does.
    pub(super) fn matches(&self, value: Option<&Value>) -> bool {
        match (self, value) {
            (_, Some(Value::Array(list))) if list.is_empty() => self.matches(None),
            (_, Some(Value::Array(list))) => list.iter().any(|it| self.matches(Some(it))),
            (Pattern::All(all), _) => all.iter().all(|it| it.matches(value)),
            (Pattern::Any(any), _) => any.iter().any(|it| it.matches(value)),
            (Pattern::Member(name, inner), Some(Value::Object(members))) => {
                inner.matches(member(members, name).as_deref())
            }
            (Pattern::Member(_, inner), _) => inner.matches(None),
            (Pattern::Exists(wanted), _) => value.is_some_and(|it| !it.is_object()) == *wanted,
            (Pattern::Equal(wanted), Some(it)) => it == wanted,
            (Pattern::AnythingBut(inner), Some(it)) => !it.is_object() && !inner.matches(value),
            (Pattern::Parts(parts), Some(Value::String(text))) => has_parts(text, parts),
            (Pattern::Lowered(inner), Some(Value::String(text))) => {
                inner.matches(Some(&text.to_lowercase().into()))
            }
            (Pattern::Numeric(ways, bound), Some(it)) => it
                .as_f64()
                .and_then(|it| it.partial_cmp(bound))
                .is_some_and(|way| ways.contains(&way)),
            _ => false,
        }
    }
}

/// The member `name`, together with those whose names continue after `name` and a dot.
fn member<'a>(members: &'a Map<String, Value>, name: &str) -> Option<Cow<'a, Value>> {
    let continued = |(key, value): (&String, &Value)| {
        Some((key.strip_prefix(name)?.strip_prefix('.')?.to_owned(), value.clone()))
    };
    let (own, mut joined) =
        (members.get(name), Map::from_iter(members.iter().filter_map(continued)));
    if joined.is_empty() {
        return own.map(Cow::Borrowed);
    }
    for (key, value) in own.and_then(Value::as_object).into_iter().flatten() {
        let both = joined.remove(key).map(|other| Value::Array(vec![value.clone(), other]));
        joined.insert(key.clone(), both.unwrap_or_else(|| value.clone()));
    }
    Some(Cow::Owned(joined.into()))
}

fn has_parts(text: &str, parts: &[String]) -> bool {
    let [first, between @ .., last] = parts else { return parts == [text] };
    let rest = text.strip_prefix(first).and_then(|it| it.strip_suffix(last));
    rest.and_then(|rest| between.iter().try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some()
}

fn any(list: &[Value], parse: impl Fn(&Value) -> Parsed) -> Parsed {
    if list.is_empty() {
        return Err("an empty list matches nothing".to_owned());
    }
    list.iter().map(parse).collect::<Result<_, _>>().map(Pattern::Any)
}

fn object(pattern: &Value) -> Parsed {
    let members = pattern.as_object().ok_or_else(|| {
        format!(r#"{pattern} must be in a list, under a member's name, as in {{"eventName":["INSERT"]}}"#)
    })?;
    let under = |path: &str, inner| {
        path.rsplit('.')
            .fold(inner, |inner, name| Pattern::Member(name.to_owned(), Box::new(inner)))
    };
    let test = |(path, value): (&String, &Value)| match value {
        Value::Array(list) if path == "$or" => any(list, object),
        Value::Array(list) => Ok(under(path, any(list, leaf)?)),
        _ => Ok(under(path, object(value)?)),
    };
    members.iter().map(test).collect::<Result<_, _>>().map(Pattern::All)
}

fn leaf(rule: &Value) -> Parsed {
    match rule {
        Value::Array(list) => any(list, leaf),
        Value::Object(members) => match Vec::from_iter(members)[..] {
            [(name, operand)] => operator(name, operand),
            _ => Err(format!("{rule} must have exactly one operator")),
        },
        _ => Ok(Pattern::Equal(rule.clone())),
    }
}

fn operator(name: &str, operand: &Value) -> Parsed {
    let invalid = || format!("the operator {name} is unknown, or does not take {operand}");
    Ok(match (name, operand) {
        ("exists", Value::Bool(wanted)) => Pattern::Exists(*wanted),
        ("anything-but", _) => Pattern::AnythingBut(leaf(operand)?.into()),
        ("numeric", Value::Array(words)) if !words.is_empty() => Pattern::All(
            words.chunks(2).map(comparison).collect::<Option<_>>().ok_or_else(invalid)?,
        ),
        (_, Value::Array(list)) => any(list, |it| operator(name, it))?,
        ("prefix", Value::String(text)) => Pattern::Parts(vec![text.clone(), String::new()]),
        ("suffix", Value::String(text)) => Pattern::Parts(vec![String::new(), text.clone()]),
        ("prefix" | "suffix", _) if let Some(text) = operand["equals-ignore-case"].as_str() => {
            Pattern::Lowered(operator(name, &text.to_lowercase().into())?.into())
        }
        ("equals-ignore-case", Value::String(text)) => {
            Pattern::Lowered(Pattern::Equal(text.to_lowercase().into()).into())
        }
        ("wildcard", Value::String(text)) => {
            let (mut parts, mut part, mut letters) = (Vec::new(), String::new(), text.chars());
            while let Some(letter) = letters.next() {
                match letter {
                    '*' => parts.push(std::mem::take(&mut part)),
                    '\\' => part.push(letters.next().ok_or_else(invalid)?),
                    _ => part.push(letter),
                }
            }
            parts.push(part);
            Pattern::Parts(parts)
        }
        _ => return Err(invalid()),
    })
}

fn comparison(words: &[Value]) -> Option<Pattern> {
    use Ordering::{Equal, Greater, Less};
    let ways: &[Ordering] = match words[0].as_str()? {
        "<" => &[Less],
        "<=" => &[Less, Equal],
        "=" => &[Equal],
        ">=" => &[Greater, Equal],
        ">" => &[Greater],
        _ => return None,
    };
    Some(Pattern::Numeric(ways, words.get(1)?.as_f64()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rule_matches_one_value_and_not_another() {
        let cases = r#"["a","b"] "b" "c"
            ["a"] ["b","a"] []
            [null] null ""
            [{"exists":true}] false {"S":"a"}
            {"S":[{"exists":false}]} {"N":"1"} {"S":"a"}
            {"S":[{"anything-but":["a","b"]}]} {"S":"c"} {}
            [{"anything-but":{"prefix":["a","b"]}}] "cb" "bc"
            [{"suffix":{"equals-ignore-case":".PNG"}}] "a.Png" ".png.a"
            [{"equals-ignore-case":"Ab"}] "aB" "abc"
            [{"wildcard":"a*\\**a"}] "ab*a" "aba"
            [{"numeric":[">",1,"<=",5]}] 5 1
            [{"numeric":["=",5]}] 5.0 "5"
            {"a.b.S":["v"]} {"a":{"b":{"S":"v"}}} {"a":{"S":"v"}}
            {"a":{"b":{"S":["v"]}}} {"a.b":{"S":"v"}} {"ab":{"S":"v"}}
            {"a.b":{"S":["v"]},"a":{"S":["w"]}} {"a.b":{"S":"v"},"a":{"S":"w"}} {"a.b":{"S":"v"}}
            {"a.S":{"N":["1"]},"a":{"S":["w"]}} {"a.S":{"N":"1"},"a":{"S":"w"}} {"a":{"S":"w"}}
            {"a.b.S":[{"exists":false}]} {"a":{"S":"v"}} {"a.b":{"S":"v"},"a":{"S":"w"}}
            {"a":[1],"$or":[{"b":[1]},{"c":[1]}]} {"a":1,"c":1} {"b":1,"c":1}"#;
        for case in cases.lines() {
            let words =
                Vec::from_iter(case.split_whitespace().map(|it| format!(r#"{{"x":{it}}}"#)));
            let pattern = Pattern::parse(&words[0]).unwrap();
            assert_eq!(
                [1, 2].map(|at| pattern.matches(Some(&words[at].parse().unwrap()))),
                [true, false],
                "{case}"
            );
        }
        for bad in [
            r#"{"a":"b"}"#,
            r#"{"a":[]}"#,
            r#"{"a":[{"prefx":"b"}]}"#,
            r#"{"a":[{"numeric":["<"]}]}"#,
            "[]",
        ] {
            assert!(Pattern::parse(bad).is_err(), "{bad}");
        }
    }
}
