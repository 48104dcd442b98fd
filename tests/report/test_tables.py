"""The table model and its renderings."""

from shoal.report.tables import Column, Table, to_csv

HEAD = ["name", "first long title", "second long title", "third long title"]


def test_a_wide_table_wraps_its_titles_and_then_continues_below():
    table = Table.of_rows(HEAD, [["a", 123456, 2, None]])
    assert table.lines(None) == table.lines(60) and len(table.lines(60)) == 2
    assert table.lines(28) == [
        "       first  second  third",
        "        long    long   long",
        "name   title   title  title",
        "a     123456       2      –",
    ]
    assert table.lines(20)[3:] == [
        "a     123456       2",
        "",
        "      third",
        "       long",
        "name  title",
        "a         –",
    ]


def test_names_are_escaped_for_terminals_and_spreadsheets():
    table = Table(["=1\x1b[2J"], [Column("name", str), Column("letters", len, "{:.1f}")])
    assert table.lines() == ["name         letters", "=1\\u001b[2J      6.0"]
    assert to_csv([{"name": "=1", "letters": 2}]) == "name,letters\n'=1,2\n"


def test_a_continued_table_repeats_its_keys():
    table = Table.of_rows(["name", "lr", "level", "steps"], [["a", 0.125, 7, 123]], keys=["level"])
    assert table.lines(20) == [
        "name     lr  level",
        "a     0.125      7",
        "",
        "name  level  steps",
        "a         7    123",
    ]
