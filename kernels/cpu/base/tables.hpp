// Tables that Python defines too (tests/ops/test_tables.py compares them). Each is a list,
// LIST(EACH), written once. It generates an enumeration or a struct, and the names that module.cpp
// gives to Python.
#pragma once

#define HPCAI_MEMBER(NAME, ...) NAME,
#define HPCAI_FIELD(NAME, TYPE) TYPE NAME;
#define HPCAI_NAME(NAME, ...) #NAME,
