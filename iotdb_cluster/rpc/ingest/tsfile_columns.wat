;; Decodes the columns of a packed tablet, which are encoded as TsFile does: PLAIN, RLE, TS_2DIFF and GORILLA.
;;
;; Columns follow each other without lengths, so a column's end is known only after reading its last cell. That
;; takes a loop over bits, for which Python is too slow. `tsfile_columns.py` is the only caller.
;;
;; Input numbers are big-endian, high bit first. Output numbers are little-endian, in the width of their type. A
;; string column is output as `rows + 1` i64 offsets, followed by its bytes. The null bitmaps after the last column
;; are copied unchanged. On request, this output is then also copied to packed rows; see `RowBlock`.
;;
;; No count in the input makes a loop longer than the tablet has rows. A read beyond the input's end is detected
;; when the column ends. `$fail` ends the call; so does an address outside the memory.
(module
  (memory (export "memory") 1)

  ;; The first bytes of the memory, i32 each. Python writes
  ;;    0 rows    4 columns    8 where the input begins    12 where it ends    16 where the output begins
  ;; and reads
  ;;   20 the reason of a failure    24 the column    28 where the first column ended    32 where the output ends
  ;; For packed rows, Python also writes
  ;;   36 where they begin (0: none are wanted)    40 the size of one    44 where four bytes per column are free
  ;; and reads
  ;;   48 where their strings end, which follow them    52 where the bitmaps begin in the output
  ;; From offset 64 on, each column has two bytes: its cell width (0 for strings) and its encoding.
  (global $rows (mut i32) (i32.const 0))
  (global $end (mut i32) (i32.const 0))    ;; the end of the input
  (global $in (mut i32) (i32.const 0))     ;; the next byte that is read
  (global $out (mut i32) (i32.const 0))    ;; where the next cell is written
  (global $width (mut i32) (i32.const 0))  ;; bytes of a cell of this column
  (global $size (mut i64) (i64.const 0))   ;; bits of a cell of this column

  (func (export "decode")
    (local $column i32) (local $encoding i32)
    (global.set $rows (i32.load (i32.const 0)))
    (global.set $in (i32.load (i32.const 8)))
    (global.set $end (i32.load (i32.const 12)))
    (global.set $out (i32.load (i32.const 16)))
    (i32.store (i32.const 20) (i32.const 0))
    (loop $columns
      (i32.store (i32.const 24) (local.get $column))
      (global.set $width (i32.load8_u offset=64 (i32.shl (local.get $column) (i32.const 1))))
      (global.set $size (i64.extend_i32_u (i32.shl (global.get $width) (i32.const 3))))
      (local.set $encoding (i32.load8_u offset=65 (i32.shl (local.get $column) (i32.const 1))))
      (if (i32.eqz (global.get $width)) (then (call $strings)) (else
        (if (i32.eq (local.get $encoding) (i32.const 2)) (then (call $rle)) (else
          (if (i32.eq (local.get $encoding) (i32.const 4)) (then (call $ts_2diff)) (else
            (if (i32.eq (local.get $encoding) (i32.const 8)) (then (call $gorilla)) (else
              (call $cells (global.get $rows) (global.get $size) (i64.const 0) (i64.const 0))))))))))
      (if (i32.gt_u (global.get $in) (global.get $end)) (then (call $fail (i32.const 1))))
      (if (i32.eqz (local.get $column)) (then (i32.store (i32.const 28) (global.get $in))))
      (local.set $column (i32.add (local.get $column) (i32.const 1)))
      (br_if $columns (i32.lt_u (local.get $column) (i32.load (i32.const 4)))))
    (memory.copy (global.get $out) (global.get $in) (i32.sub (global.get $end) (global.get $in)))
    (i32.store (i32.const 32) (i32.add (global.get $out) (i32.sub (global.get $end) (global.get $in))))
    (i32.store (i32.const 52) (global.get $out))
    (if (i32.load (i32.const 36)) (then (call $pack_strings (call $pack_cells)))))

  (func $fail (param $reason i32)
    (i32.store (i32.const 20) (local.get $reason))
    (unreachable))

  ;; --- packed rows ---------------------------------------------------------------------------------------------------

  ;; Copies the decoded numbers and the lengths of strings to the rows, which already have their type bytes. Lists the
  ;; address of each string column's offsets in the free bytes, and returns the end of that list.
  (func $pack_cells (result i32)
    (local $column i32) (local $width i32) (local $from i32) (local $first i32) (local $to i32) (local $stop i32)
    (local $row_bytes i32) (local $list i32) (local $step i32) (local $cell i32)
    (local.set $from (i32.load (i32.const 16)))
    (local.set $first (i32.load (i32.const 36)))
    (local.set $row_bytes (i32.load (i32.const 40)))
    (local.set $list (i32.load (i32.const 44)))
    (local.set $stop (i32.add (local.get $first) (i32.mul (local.get $row_bytes) (global.get $rows))))
    (loop $columns
      (local.set $width (i32.load8_u offset=64 (i32.shl (local.get $column) (i32.const 1))))
      (local.set $step (select (local.get $width) (i32.const 8) (local.get $width)))
      (local.set $to (local.get $first))
      (i32.store (local.get $list) (local.get $from))
      (loop $cells
        (if (i32.eq (local.get $width) (i32.const 8))
          (then (v128.store64_lane 0 (local.get $to)
            (i8x16.swizzle (v128.load64_zero (local.get $from)) (v128.const i8x16 7 6 5 4 3 2 1 0 0 0 0 0 0 0 0 0))))
          (else (if (i32.eq (local.get $width) (i32.const 1))
            (then (i32.store8 (local.get $to) (i32.eq (i32.load8_u (local.get $from)) (i32.const 1))))
            (else
              (local.set $cell (i32.load (local.get $from)))
              (if (i32.eqz (local.get $width))
                (then (local.set $cell (i32.sub (i32.load offset=8 (local.get $from)) (local.get $cell)))))
              (i32.store (local.get $to)  ;; with its bytes reversed
                (i32.or
                  (i32.rotr (i32.and (local.get $cell) (i32.const 0x00FF00FF)) (i32.const 8))
                  (i32.rotl (i32.and (local.get $cell) (i32.const 0xFF00FF00)) (i32.const 8))))))))
        (local.set $from (i32.add (local.get $from) (local.get $step)))
        (local.set $to (i32.add (local.get $to) (local.get $row_bytes)))
        (br_if $cells (i32.lt_u (local.get $to) (local.get $stop))))
      (if (i32.eqz (local.get $width)) (then  ;; the last offset is that of the next column
        (local.set $from (i32.add (i32.load (i32.const 16)) (i32.load (local.get $from))))
        (local.set $list (i32.add (local.get $list) (i32.const 4)))
        (local.set $width (i32.const 4))))
      (local.set $first (i32.add (local.get $first) (i32.add (local.get $width) (i32.const 1))))
      (local.set $column (i32.add (local.get $column) (i32.const 1)))
      (br_if $columns (i32.lt_u (local.get $column) (i32.load (i32.const 4)))))
    (local.get $list))

  ;; Copies the strings of the listed columns behind the packed rows, row after row.
  (func $pack_strings (param $list_end i32)
    (local $row i32) (local $list i32) (local $head i32) (local $from i32) (local $to i32) (local $stop i32)
    (local.set $to (i32.add (i32.load (i32.const 36)) (i32.mul (i32.load (i32.const 40)) (global.get $rows))))
    (loop $rows
      (local.set $list (i32.load (i32.const 44)))
      (loop $columns
        (if (i32.lt_u (local.get $list) (local.get $list_end)) (then
          (local.set $head (i32.add (i32.load (local.get $list)) (i32.shl (local.get $row) (i32.const 3))))
          (local.set $from (i32.add (i32.load (i32.const 16)) (i32.load (local.get $head))))
          (local.set $stop
            (i32.add (local.get $to) (i32.sub (i32.load offset=8 (local.get $head)) (i32.load (local.get $head)))))
          (loop $bytes  ;; eight at a time; the next string overwrites any excess
            (i64.store (local.get $to) (i64.load (local.get $from)))
            (local.set $from (i32.add (local.get $from) (i32.const 8)))
            (local.set $to (i32.add (local.get $to) (i32.const 8)))
            (br_if $bytes (i32.lt_u (local.get $to) (local.get $stop))))
          (local.set $to (local.get $stop))
          (local.set $list (i32.add (local.get $list) (i32.const 4)))
          (br $columns))))
      (local.set $row (i32.add (local.get $row) (i32.const 1)))
      (br_if $rows (i32.lt_u (local.get $row) (global.get $rows))))
    (i32.store (i32.const 48) (local.get $to)))

  ;; --- numbers -------------------------------------------------------------------------------------------------------

  ;; Returns the 64 bits that start at this bit offset in memory.
  (func $word (param $at i64) (result i64)
    (local $byte i32) (local $shift i64)
    (local.set $byte (i32.wrap_i64 (i64.shr_u (local.get $at) (i64.const 3))))
    (local.set $shift (i64.and (local.get $at) (i64.const 7)))
    (i64.or
      (i64.shl
        (i64x2.extract_lane 0
          (i8x16.shuffle 7 6 5 4 3 2 1 0 0 0 0 0 0 0 0 0
            (v128.load64_zero (local.get $byte)) (v128.const i64x2 0 0)))
        (local.get $shift))
      (i64.shr_u (i64.load8_u offset=8 (local.get $byte)) (i64.sub (i64.const 8) (local.get $shift)))))

  ;; Reads the next number of the given bit width, which is a multiple of 8.
  (func $number (param $bits i64) (result i64)
    (local $at i64)
    (local.set $at (i64.shl (i64.extend_i32_u (global.get $in)) (i64.const 3)))
    (global.set $in (i32.add (global.get $in) (i32.wrap_i64 (i64.shr_u (local.get $bits) (i64.const 3)))))
    (if (result i64) (i64.eqz (local.get $bits)) (then (i64.const 0)) (else
      (i64.shr_u (call $word (local.get $at)) (i64.sub (i64.const 64) (local.get $bits))))))

  ;; Reads the next varint: seven bits per byte, low ones first.
  (func $varint (result i32)
    (local $number i32) (local $byte i32) (local $shift i32)
    (loop $bytes
      (local.set $byte (i32.load8_u (global.get $in)))
      (global.set $in (i32.add (global.get $in) (i32.const 1)))
      (local.set $number
        (i32.or (local.get $number) (i32.shl (i32.and (local.get $byte) (i32.const 127)) (local.get $shift))))
      (local.set $shift (i32.add (local.get $shift) (i32.const 7)))
      (if (i32.gt_u (local.get $shift) (i32.const 35)) (then (call $fail (i32.const 4))))
      (br_if $bytes (i32.gt_u (local.get $byte) (i32.const 127))))
    (local.get $number))

  ;; Writes cells: each next number of the given bit width plus $more, plus the previous cell if $sum is -1 (else 0).
  (func $cells (param $count i32) (param $bits i64) (param $more i64) (param $sum i64)
    (local $cell i64) (local $at i64) (local $shift i64) (local $mask i64) (local $out i32) (local $width i32)
    (local.set $width (global.get $width))
    (local.set $out (global.get $out))
    (local.set $cell (i64.load (i32.sub (local.get $out) (local.get $width))))
    (local.set $at (i64.shl (i64.extend_i32_u (global.get $in)) (i64.const 3)))
    (local.set $shift (i64.sub (i64.const 64) (local.get $bits)))
    (local.set $mask (select (i64.const 0) (i64.const -1) (i64.eqz (local.get $bits))))
    (loop $next
      (if (local.get $count) (then
        (local.set $cell
          (i64.add
            (i64.add (i64.and (local.get $cell) (local.get $sum)) (local.get $more))
            (i64.shr_u (i64.and (call $word (local.get $at)) (local.get $mask)) (local.get $shift))))
        (i64.store (local.get $out) (local.get $cell))  ;; the next cell overwrites any excess bytes
        (local.set $out (i32.add (local.get $out) (local.get $width)))
        (local.set $at (i64.add (local.get $at) (local.get $bits)))
        (local.set $count (i32.sub (local.get $count) (i32.const 1)))
        (br $next))))
    (global.set $out (local.get $out))
    (global.set $in (i32.wrap_i64 (i64.shr_u (i64.add (local.get $at) (i64.const 7)) (i64.const 3)))))

  ;; --- encodings -----------------------------------------------------------------------------------------------------

  ;; PLAIN: an i32 length and that many bytes for each row.
  (func $strings
    (local $head i32) (local $last i32) (local $length i32) (local $copied i32)
    (local.set $head (global.get $out))
    (local.set $last (i32.add (local.get $head) (i32.shl (global.get $rows) (i32.const 3))))
    (global.set $out (i32.add (local.get $last) (i32.const 8)))
    (loop $strings
      (i64.store (local.get $head) (call $written))
      (local.set $length (i32.wrap_i64 (call $number (i64.const 32))))
      (if (i32.or
            (i32.gt_u (global.get $in) (global.get $end))
            (i32.gt_u (local.get $length) (i32.sub (global.get $end) (global.get $in))))
        (then (call $fail (i32.const 1))))
      (local.set $copied (i32.const 0))
      (loop $bytes  ;; eight at a time; the next string overwrites any excess
        (i64.store
          (i32.add (global.get $out) (local.get $copied))
          (i64.load (i32.add (global.get $in) (local.get $copied))))
        (local.set $copied (i32.add (local.get $copied) (i32.const 8)))
        (br_if $bytes (i32.lt_u (local.get $copied) (local.get $length))))
      (global.set $in (i32.add (global.get $in) (local.get $length)))
      (global.set $out (i32.add (global.get $out) (local.get $length)))
      (local.set $head (i32.add (local.get $head) (i32.const 8)))
      (br_if $strings (i32.lt_u (local.get $head) (local.get $last))))
    (i64.store (local.get $last) (call $written)))

  ;; The bytes that have been written.
  (func $written (result i64)
    (i64.extend_i32_u (i32.sub (global.get $out) (i32.load (i32.const 16)))))

  ;; TS_2DIFF: packs of i32 count of differences, i32 bits of each, the least one and the first cell (both in the width
  ;; of a cell), then how much each difference exceeds the least one.
  (func $ts_2diff
    (local $left i32) (local $count i32) (local $bits i64) (local $least i64)
    (local.set $left (global.get $rows))
    (loop $packs
      (local.set $count (i32.wrap_i64 (call $number (i64.const 32))))
      (local.set $bits (call $number (i64.const 32)))
      (local.set $least (call $number (global.get $size)))
      (if (i32.or
            (i32.ge_u (local.get $count) (local.get $left))
            (i64.gt_u (local.get $bits) (global.get $size)))
        (then (call $fail (i32.const 2))))
      (call $cells (i32.const 1) (global.get $size) (i64.const 0) (i64.const 0))
      (call $cells (local.get $count) (local.get $bits) (local.get $least) (i64.const -1))
      (local.set $left (i32.sub (local.get $left) (i32.add (local.get $count) (i32.const 1))))
      (br_if $packs (local.get $left))))

  ;; RLE: a varint length, u8 bits of a cell, then runs, each behind a varint. `count << 1`: one cell in whole bytes,
  ;; low byte first but for INT64. `groups << 1 | 1`: u8 cells of the last group, then groups of 8 cells.
  (func $rle
    (local $left i32) (local $stop i32) (local $bits i64) (local $count i32) (local $after i32) (local $cell i64)
    (local.set $left (global.get $rows))
    (loop $runs
      (if (i32.ge_u (global.get $in) (local.get $stop)) (then  ;; more may follow, with a length and bits of their own
        (local.set $stop (call $varint))
        (local.set $stop (i32.add (global.get $in) (local.get $stop)))
        (local.set $bits (call $number (i64.const 8)))
        (if (i32.or
              (i32.or
                (i32.ge_u (global.get $in) (local.get $stop))
                (i32.gt_u (local.get $stop) (global.get $end)))
              (i64.gt_u
                (local.get $bits)
                (select (i64.const 64) (i64.const 32) (i64.eq (global.get $size) (i64.const 64)))))
          (then (call $fail (i32.const 3))))))
      (local.set $count (call $varint))
      (if (i32.and (local.get $count) (i32.const 1))
        (then
          (local.set $count (i32.sub (i32.shr_u (local.get $count) (i32.const 1)) (i32.const 1)))  ;; full groups
          (if (i32.ge_u (local.get $count) (local.get $left)) (then (call $fail (i32.const 3))))
          (local.set $after
            (i32.mul (i32.add (local.get $count) (i32.const 1)) (i32.wrap_i64 (local.get $bits))))  ;; their bytes
          (local.set $count
            (i32.add (i32.shl (local.get $count) (i32.const 3)) (i32.wrap_i64 (call $number (i64.const 8)))))
          (local.set $after (i32.add (local.get $after) (global.get $in)))
          (call $check_run (local.get $count) (local.get $left))
          (call $cells (local.get $count) (local.get $bits) (i64.const 0) (i64.const 0))
          (if (i32.gt_u (global.get $in) (local.get $after)) (then (call $fail (i32.const 3))))
          (global.set $in (local.get $after)))
        (else
          (local.set $count (i32.shr_u (local.get $count) (i32.const 1)))
          (call $check_run (local.get $count) (local.get $left))
          (local.set $cell (call $run_cell (i64.and (i64.add (local.get $bits) (i64.const 7)) (i64.const -8))))
          (call $cells (local.get $count) (i64.const 0) (local.get $cell) (i64.const 0))))
      (if (i32.gt_u (global.get $in) (local.get $stop)) (then (call $fail (i32.const 3))))
      (local.set $left (i32.sub (local.get $left) (local.get $count)))
      (br_if $runs (local.get $left))))

  ;; Checks that a run has at least one cell, and no more than remain.
  (func $check_run (param $count i32) (param $left i32)
    (if (i32.or (i32.eqz (local.get $count)) (i32.gt_u (local.get $count) (local.get $left)))
      (then (call $fail (i32.const 3)))))

  ;; Reads the repeated cell of a run. Its bit width is a multiple of 8.
  (func $run_cell (param $bits i64) (result i64)
    (local $cell i64)
    (local.set $cell (i64.load (global.get $in)))
    (if (result i64) (i64.eq (global.get $size) (i64.const 64))
      (then (call $number (local.get $bits)))
      (else
        (drop (call $number (local.get $bits)))
        (i64.and (local.get $cell) (i64.sub (i64.shl (i64.const 1) (local.get $bits)) (i64.const 1))))))

  ;; GORILLA: the first cell, then a record for each other one and one for the end, and a byte begins behind it. `0`: as
  ;; before. `10` and the bits that differ, in the window of the record before. `11`: a new window, as leading zeros and
  ;; bits - 1 (in 5 bits each of a narrow cell, in 6 of a wide one), and its bits.
  (func $gorilla
    (local $left i32) (local $at i64) (local $out i32) (local $width i32) (local $cell i64) (local $word i64)
    (local $head i64)  ;; bits of each number in the head of a new window
    (local $used i64)  ;; bits of the window
    (local $rest i64)  ;; bits behind it in a cell
    (local.set $left (global.get $rows))
    (local.set $out (global.get $out))
    (local.set $width (global.get $width))
    (local.set $head (select (i64.const 6) (i64.const 5) (i64.eq (global.get $size) (i64.const 64))))
    (local.set $used (global.get $size))
    (local.set $cell (call $number (global.get $size)))
    (local.set $at (i64.shl (i64.extend_i32_u (global.get $in)) (i64.const 3)))
    (loop $records
      (i64.store (local.get $out) (local.get $cell))
      (local.set $out (i32.add (local.get $out) (local.get $width)))
      (local.set $word  ;; 57 bits are enough for the head and for most windows; a call costs more than all the rest
        (i64.shl
          (i64x2.extract_lane 0
            (i8x16.shuffle 7 6 5 4 3 2 1 0 0 0 0 0 0 0 0 0
              (v128.load64_zero (i32.wrap_i64 (i64.shr_u (local.get $at) (i64.const 3)))) (v128.const i64x2 0 0)))
          (i64.and (local.get $at) (i64.const 7))))
      (if (i64.ge_s (local.get $word) (i64.const 0))
        (then (local.set $at (i64.add (local.get $at) (i64.const 1))))
        (else
          (local.set $at (i64.add (local.get $at) (i64.const 2)))
          (local.set $word (i64.shl (local.get $word) (i64.const 1)))
          (if (i64.lt_s (local.get $word) (i64.const 0)) (then
            (local.set $word (i64.shl (local.get $word) (i64.const 1)))
            (local.set $rest (i64.shr_u (local.get $word) (i64.sub (i64.const 64) (local.get $head))))
            (local.set $word (i64.shl (local.get $word) (local.get $head)))
            (local.set $used
              (i64.add (i64.shr_u (local.get $word) (i64.sub (i64.const 64) (local.get $head))) (i64.const 1)))
            (local.set $rest (i64.sub (i64.sub (global.get $size) (local.get $rest)) (local.get $used)))
            (if (i64.lt_s (local.get $rest) (i64.const 0)) (then (call $fail (i32.const 5))))
            (local.set $at (i64.add (local.get $at) (i64.shl (local.get $head) (i64.const 1))))
            (local.set $word (call $word (local.get $at))))
          (else
            (local.set $word (i64.shl (local.get $word) (i64.const 1)))
            (if (i64.gt_u (local.get $used) (i64.const 55)) (then (local.set $word (call $word (local.get $at)))))))
          (local.set $cell
            (i64.xor
              (local.get $cell)
              (i64.shl
                (i64.shr_u (local.get $word) (i64.sub (i64.const 64) (local.get $used)))
                (local.get $rest))))
          (local.set $at (i64.add (local.get $at) (local.get $used)))))
      (local.set $left (i32.sub (local.get $left) (i32.const 1)))
      (br_if $records (local.get $left)))
    (global.set $out (local.get $out))
    (global.set $in (i32.add (i32.wrap_i64 (i64.shr_u (local.get $at) (i64.const 3))) (i32.const 1))))
)
