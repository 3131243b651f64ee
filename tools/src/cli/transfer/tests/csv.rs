//! CSV as spreadsheets, people and the DynamoDB console write it.

use super::*;

const GUESTS: &str = "name,day,city\r\nJürgen,1,\"Köln, Süd\"\r\nada,2,\r\n";

/// Imports into a table with the key `name:S` and `day:N`.
fn import_guests(file: impl AsRef<[u8]>, options: &str) -> Result<Imported, String> {
    let schema = KeySchema::partition_only("name", KeyType::S).with_sort("day", KeyType::N);
    import_as(&schema, file, options)
}

fn guests() -> Vec<Item> {
    items(&[r#"{"name":"Jürgen","day":1,"city":"Köln, Süd"}"#, r#"{"name":"ada","day":2}"#])
}

#[test]
fn every_way_to_save_a_sheet_gives_the_same_items() {
    let semicolons = GUESTS.replace(',', ";").replace("Köln; Süd", "Köln, Süd");
    let marked = format!("\u{feff}{GUESTS}");
    let forms: Vec<(&str, Vec<u8>)> = vec![
        ("plain", GUESTS.into()),
        ("byte-order mark", marked.clone().into()),
        ("UTF-16, as Excel's Unicode text", utf16(&marked, u16::to_le_bytes)),
        ("big-endian", utf16(&marked, u16::to_be_bytes)),
        ("gzip", gzip(GUESTS)),
        ("semicolons", semicolons.clone().into()),
        ("Excel's directive", format!("sep=;\r\n{semicolons}").into()),
        ("tabs", semicolons.replace(';', "\t").into()),
        ("colons", semicolons.replace(';', ":").into()),
        ("LF", GUESTS.replace("\r\n", "\n").into()),
        ("CR", GUESTS.replace("\r\n", "\r").into()),
        ("no last line end", GUESTS.trim_end().into()),
        ("Ctrl-Z", format!("{GUESTS}\x1a").into()),
        ("a title", format!("\"Guests\" of 2026,,\r\n,,\r\n{GUESTS}").into()),
        ("empty rows", GUESTS.replace("\r\nada", "\r\n,,\r\n\r\nada").into()),
        ("empty columns", GUESTS.replace("\r\n", ",,\r\n").into()),
        ("spaces in the header", GUESTS.replace("name,day", " name , day").into()),
        ("spaces after commas", "name, day, city\nJürgen, 1, \"Köln, Süd\"\nada, 2,\n".into()),
        ("another case", GUESTS.replace("name,day", "Name,DAY").into()),
        ("quotes", GUESTS.replace("ada,2,", "\"ada\",\"2\",\"\"").into()),
    ];
    for (form, file) in forms {
        assert_eq!(import_guests(file, "").map(|it| it.items), Ok(guests()), "{form}");
    }
}

#[test]
fn a_byte_order_mark_decides_the_encoding_and_otherwise_the_option_does() {
    let marked = format!("\u{feff}{GUESTS}");
    assert_eq!(import_guests(marked, "--encoding latin1").unwrap().items, guests());
    let unmarked = utf16(GUESTS, u16::to_le_bytes);
    assert_rejected(import_guests(&unmarked, ""), "--encoding");
    assert_eq!(import_guests(&unmarked, "--encoding utf-16le").unwrap().items, guests());
}

#[test]
fn a_wrong_encoding_is_rejected_not_replaced() {
    let western: Vec<u8> = GUESTS.chars().map(|c| c as u8).collect();
    assert_eq!(import_guests(&western, "--encoding windows-1252").unwrap().items, guests());
    for options in ["", "--encoding utf-8"] {
        assert_rejected(import_guests(&western, options), "line 2: this is not valid UTF-8");
    }
    assert_rejected(import(b"id\na\n\x81", "--encoding shift_jis"), "line 3: this is not valid");
    let utf16 = utf16("\u{feff}id\na\nb", u16::to_le_bytes);
    assert_rejected(import(&utf16[..utf16.len() - 1], ""), "line 3: this is not valid UTF-16LE");
}

#[test]
fn cells_have_the_type_that_the_header_or_the_option_gives() {
    let file = "id,total:N,Paid,tags,more:M\na, 2.50 ,TRUE,\"[\"\"x\"\"]\",\"{\"\"n\"\":1}\"\n";
    let item = r#"{"id":{"S":"a"},"total":{"N":"2.5"},"Paid":{"BOOL":true},"tags":{"SS":["x"]},
        "more":{"M":{"n":{"N":"1"}}}}"#;
    assert_eq!(import(file, "--types paid:bool,tags:SS").unwrap().items, items(&[item]));
    for (file, options, item) in [
        ("id;n\na;1.234,5\n", "--types n:N --decimal-comma", r#"{"id":"a","n":1234.5}"#),
        ("id;n:N\na;15.000\n", "--decimal-comma", r#"{"id":"a","n":15000}"#),
        ("id;n:AUTO\na;1.234\n", "--decimal-comma", r#"{"id":"a","n":1234}"#),
        ("id;n:N\na;15.000\n", "--decimal-point", r#"{"id":"a","n":15}"#),
        ("id,n:N\na,15.000\n", "", r#"{"id":"a","n":15}"#),
        ("id;n:N;m:N\na;0.125;1234.125\n", "", r#"{"id":"a","n":0.125,"m":1234.125}"#),
        ("id,n\na,007\n", "--types n:N --drop-leading-zeros", r#"{"id":"a","n":7}"#),
        ("id,n,m\na,x\n", "--allow-short-rows", r#"{"id":"a","n":"x"}"#),
        ("id_n\na_x\n", "--separator _", r#"{"id":"a","n":"x"}"#),
    ] {
        assert_eq!(import(file, options).unwrap().items, items(&[item]), "{file}");
    }
}

#[test]
fn a_broken_or_ambiguous_row_is_rejected_with_its_line() {
    let (typed, comma) = ("--types n:N", "--types n:N --decimal-comma");
    for (file, options, expected) in [
        ("name,n\na,1\n", "", "the table's key, id; it begins with: name,n"),
        ("// users\n{\"id\":\"a\"}\n", "", "JSON, which has no comments"),
        ("id_user,n\na_1,1\n", "", "no header"),
        ("PK\u{3}\u{4}rest", "", "save it as CSV"),
        ("id,n\na,\"x\nb,y\n", "", "line 2: the quote that opens on line 2 is never closed"),
        ("id,n\na,\"x\nb,\"y\"\n", "", "line 2: the quoted cell that begins on line 2 has text"),
        ("id,n,m\na,1,2\nb,2\nc,3,4\n", "", "line 3: the row has 2 cells, but the header has 3"),
        ("id,n\na,1,2\n", "", "line 2: cell 3 (2) has no name"),
        (",id\n1007,a\n", "", "line 2: cell 1 (1007) has no name"),
        ("id;n:N\na;80\nb;15.000\n", "", "line 3: n: 15.000 is ambiguous"),
        ("id\tn\na\t-1.200\n", typed, "add --decimal-comma if it means -1200"),
        ("id;n:AUTO\na;1.234\n", "", "line 2: n: 1.234 is ambiguous"),
        ("id,n\na,1\nid,n\nb,2\n", "", "line 3: this is another header"),
        ("id,n\na,1\nn,ID\n2,b\n", "", "line 3: this is another header"),
        ("\"id\",\"n\"\na,1\n\u{feff}\"id\",\"n\"\n", "", "line 3: this is another header"),
        ("id,n\na,1\nb,1\na,2\n", "", "line 4: the key is that of line 2"),
        ("id,n\n,2\nb,1\n", "", "line 2: the key attribute id is empty"),
        ("id,n,n\na,1,2\n", "", "line 1: two columns are called n"),
        ("id,n:N,m:N\na,x,y\n", "", "line 2: n: x"),
        ("id,n:S,n:N\na,,1\nb,x,1\n", "", "line 3: n has two values"),
        ("id,n:NS\na,\"[1,1.0]\"\nb,[]\n", "", "line 3: n: [] is not a set of the type NS"),
        ("id,m\na,1\n", typed, "--types names n"),
        ("id,m\n1,1\n", "--types id:N", "the table's key is S"),
        ("id,n\na,\"1,234\"\n", typed, "line 2: n: 1,234 has a comma"),
        ("id,n\na,1.5\n", comma, "points stand between thousands"),
        ("id,n\na,0.125\n", comma, "points stand between thousands"),
        ("id,n\na,01234\n", typed, "line 2: n: 01234 would become 1234"),
        ("id,n\na,+441234\n", typed, "line 2: n: +441234 would become 441234"),
        ("id,n\n\na,x\n", typed, "line 3: n: x"),
        ("id,n\rb,1\ra,x\r", typed, "line 3: n: x"),
        ("id,n\r\nb,2\r\na,\"x\r\ny\"\r\n", typed, "line 3: n: x"),
        ("id,n\n\"b\nb\",2\na,x", typed, "line 4: n: x"),
    ] {
        assert_rejected(import(file, options), expected);
    }
}

#[test]
fn the_hint_suggests_only_types_that_lose_nothing() {
    let file = "id,total,zip,version,note,is paid\na,5,01234,1.10,x,true\nb,,90210,1.1,7,false\n";
    let notes = import(file, "").unwrap().notes;
    assert!(notes.ends_with("--types 'total:N,is paid:BOOL'"), "{notes}");
}

#[test]
fn the_consoles_csv_is_unwrapped_once_its_scalars_have_types() {
    let containers = r#""id","m","l"
"a","{""k"":{""N"":""1""}}","[{""B"":""AA==""}]"
"#;
    let item = r#"{"id":{"S":"a"},"m":{"M":{"k":{"N":"1"}}},"l":{"L":[{"B":"AA=="}]}}"#;
    assert_eq!(import(containers, "").unwrap().items, items(&[item]));
    // Without the console's quoting, the cells could be texts.
    let resaved = containers.replace(r#""id","m","l""#, "id,m,l");
    assert_rejected(import(&resaved, ""), "add --types m:M,l:L,");
    assert_eq!(import(&resaved, "--types m:M,l:L").unwrap().items, items(&[item]));

    let scalars = r#""id","any","n","ss","ns","zip"
"a","[{""S"":""x""}]","36","{""a"",""b""}","{1,2}","01234"
"b","7","null","","","75001"
"#;
    assert_rejected(import(scalars, ""), "line 2: this looks like CSV from the DynamoDB console");
    assert_rejected(import(scalars, ""), "add --types any:AUTO,n:N,ss:SS,ns:NS,");
    let expected = items(&[
        r#"{"id":{"S":"a"},"any":{"L":[{"S":"x"}]},"n":{"N":"36"},"ss":{"SS":["a","b"]},
            "ns":{"NS":["1","2"]},"zip":{"S":"01234"}}"#,
        r#"{"id":"b","any":7,"n":null,"zip":"75001"}"#,
    ]);
    assert_eq!(import(scalars, "--types any:AUTO,n:N,ss:SS,ns:NS").unwrap().items, expected);
}

#[test]
fn exports_of_earlier_releases_keep_their_meaning() {
    let file = r#"id:S,f:S,m:M
a,'=1+1,"{""k"":{""S"":""x""}}"
b,=1+1,{}
c,' or 1,{}
d,,
"#;
    let expected = items(&[
        r#"{"id":"a","f":"'=1+1","m":{"k":{"S":"x"}}}"#,
        r#"{"id":"b","f":"=1+1","m":{}}"#,
        r#"{"id":"c","f":"' or 1","m":{}}"#,
        r#"{"id":"d"}"#,
    ]);
    assert_eq!(import(file, "").unwrap().items, expected);
    let colons = import("\"id:S\":\"n:N\"\na:1\n", "").unwrap();
    assert_eq!(colons.items, items(&[r#"{"id":"a","n":1}"#]));
}

#[test]
fn skipped_titles_are_listed() {
    for (title, notes) in [
        ("Guests of 2026,,\r\n,,\r\n", "left out: line 1 (Guests of 2026)"),
        (
            "sep=,\r\n\r\nGuests,2026\r\nby HR\r\n",
            "left out: line 3 (Guests, 2026), line 4 (by HR)",
        ),
        ("", ""),
    ] {
        let file = format!("{title}{GUESTS},,\r\n , ,\u{a0}\r\n\r\n");
        assert_eq!(import_guests(file, "").unwrap().notes, notes);
    }
}

#[test]
fn totals_and_notes_below_the_items_need_a_decision() {
    let rows = "name,day,city,total\na,1,Rome,\"1,000.00\"\nb,2,Oslo,5\nc,3,Bonn,2.5\n";
    for (end, line) in [
        // With both keys, as an item has them.
        ("Total,4,,1007.5\n", 5),
        ("TOTAL:,3,,€ 1007.50\n", 5),
        ("\n,,,\nYhteensä,3,,1007.5\n,,,\n", 7),
        // Without.
        ("Total,,,1007.5\n", 5),
        (",,Summe,1007.5\nas of Monday,,,\n", 5),
        ("Exported by HR\n", 5),
    ] {
        for line_end in ["\n", "\r", "\r\n"] {
            let file = format!("{rows}{end}").replace('\n', line_end);
            let option = format!("--last-line {}", line - 1);
            assert_rejected(import_guests(&file, ""), &option);
            let imported = import_guests(&file, &option).unwrap();
            assert_eq!(imported.items.len(), 3);
            assert!(imported.notes.contains(&format!("left out: line {line} (")), "{imported:?}");
        }
    }
    let file = format!("{rows}Total,4,,1007.5\n");
    assert_rejected(import_guests(&file, ""), "or --last-line 5 to store it");
    assert_eq!(import_guests(&file, "--last-line 5").unwrap().items.len(), 4);
}

#[test]
fn items_that_only_resemble_a_total_are_stored() {
    let rows = "name,day,city,total\na,1,Rome,1\nb,2,Oslo,2\nc,3,Bonn,3\n";
    // Half filled; the sum in a full row; the word in a full row; a total's look above an item.
    for end in ["d,4,,9\n", "d,4,Kyiv,6\n", "Total,4,Kyiv,6\n", "Total,4,,6\nd,5,Kyiv,1\n"] {
        let imported = import_guests(format!("{rows}{end}"), "").unwrap();
        assert_eq!(imported.items.len(), 3 + end.lines().count(), "{end}");
    }
    // Above other items, a row without its key is no total.
    let message = import_guests(format!("{rows},,,6\nd,5,Kyiv,1\n"), "").unwrap_err();
    assert!(message.ends_with("line 5: the key attribute name is empty"), "{message}");
}

#[test]
fn the_older_console_has_a_type_in_every_cell_of_its_header() {
    let file = r#""id (S)","price (N)","tags (SS)","at (M)"
"1","2.5","{ ""a"", ""b"" }","{ ""city"" : { ""S"" : ""Rome"" } }"
"#;
    let item = r#"{"id":{"S":"1"},"price":{"N":"2.5"},"tags":{"SS":["a","b"]},"at":{"M":{"city":{"S":"Rome"}}}}"#;
    assert_eq!(import(file, "").unwrap().items, items(&[item]));
    assert_rejected(import(file.repeat(2), ""), "another header");
    let newtons = import("id,force (N)\na,1\n", "").unwrap().items;
    assert_eq!(newtons, items(&[r#"{"id":"a","force (N)":"1"}"#]));
}

#[test]
fn columns_name_the_cells_of_a_file_without_a_header() {
    let expected = items(&[r#"{"id":"a","total":1}"#, r#"{"id":"b","total":2}"#]);
    for file in ["a,1\nb,2\n", "a;1\r\nb;2\r\n"] {
        assert_eq!(import(file, "--columns id,total:N").unwrap().items, expected);
    }
    assert_rejected(import("a,1\n", ""), "--columns");
    assert_rejected(import("a,1\n", "--columns name,total"), "lacks the table's key id");
    assert_rejected(import("id,total\na,1\n", "--columns id,total"), "omit --columns");
}
