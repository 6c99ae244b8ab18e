"""The program of a member of a highly available database, which runs PostgreSQL through Patroni."""
