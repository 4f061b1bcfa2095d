-- Records the sequences of a primary that is being resharded, so that its next promotion can restore them.
DELETE FROM untorn.former_sequences;
INSERT INTO untorn.former_sequences
SELECT seqrelid, seqincrement, coalesce(pg_sequence_last_value(seqrelid), seqstart)
FROM pg_sequence JOIN pg_class c ON c.oid = seqrelid
WHERE relpersistence <> 't' AND has_sequence_privilege(seqrelid, 'SELECT, USAGE')
