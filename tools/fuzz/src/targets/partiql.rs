//! PartiQL statements. Input: the operation (1 byte), then the text; after a zero byte, a `NextToken`.

use super::operation::translate;

const PARAMETERS: [&str; 4] = [r#"{"S":"a"}"#, r#"{"N":"1"}"#, r#"{"SS":["a"]}"#, r#"{"L":[]}"#];

/// A statement is rejected with status 400, or becomes native requests that a shard accepts.
pub fn run(data: &[u8]) {
    compiles(data);
}

fn compiles(data: &[u8]) -> bool {
    let Some((operation, text)) = data.split_first() else { return false };
    let text = String::from_utf8_lossy(text);
    let quoted = |text: &str| -> String {
        text.encode_utf16().map(|unit| format!("\\u{unit:04x}")).collect()
    };
    let (statement, token) = text.split_once('\0').unwrap_or((&text, ""));
    let mut members = format!(r#""Statement":"{}""#, quoted(statement));
    // A wrong number of parameters would be an error of its own.
    let parameters = PARAMETERS.into_iter().cycle().take(statement.matches('?').count());
    let parameters = Vec::from_iter(parameters).join(",");
    if !parameters.is_empty() {
        members += &format!(r#","Parameters":[{parameters}]"#);
    }
    if !token.is_empty() {
        members += &format!(r#","NextToken":"{}""#, quoted(token));
    }
    let (operation, body) = match operation % 2 {
        0 => ("ExecuteStatement", format!("{{{members}}}")),
        _ => ("BatchExecuteStatement", format!(r#"{{"Statements":[{{{members}}}]}}"#)),
    };
    translate(operation, body.as_bytes())
}

/// Every production of the grammar, in both operations, and a token.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let statements = [
        r#"SELECT a.b[0], "c"['d'] FROM abc WHERE p = ? AND r = ? AND size(a) >= 2; -- one item"#,
        "SELECT * FROM abc WHERE p IN ['a', 'b'] AND (r BETWEEN 1 AND 2 OR r > 3 AND 9 >= r) ORDER BY p, r DESC",
        "select * from abc.def /* an index */ where not (a is null or b is not missing) and c not in (1, x)",
        "SELECT * FROM abc WHERE begins_with(a, 'it''s') OR contains(a, b) = true OR attribute_type(a, 'SS')",
        "INSERT INTO abc VALUE {'p': 'a', 'r': -1.5e3, 'l': [true, NULL, {}], 's': <<'b', ?>>, 'n': <<.5>>}",
        "UPDATE abc SET a = ?, b = if_not_exists(b, 0) + ?, c = set_add(c, ?) SET d = list_append(d, ?) \
         REMOVE e[1] REMOVE f WHERE p = 'a' AND r = 1 AND attribute_exists(g) RETURNING MODIFIED OLD *",
        "FROM abc WHERE p = ? AND r = ? SET a = (a - 1)",
        "DELETE FROM abc WHERE p = 'a' AND r = 1 AND a <> b RETURNING ALL OLD *",
    ];
    let seed = |operation: u8, text: &str| {
        let seed = [&[operation], text.as_bytes()].concat();
        assert!(compiles(&seed), "{text}");
        seed
    };
    let both = statements.into_iter().flat_map(|text| [seed(0, text), seed(1, text)]);
    both.chain([seed(0, "SELECT * FROM abc\0vKdgw2+xlewAARgAAAUAAAEAcAEBAABhAQByAgIAAMEB")])
        .collect()
}
