"""Store study results in journals and Parquet tables, and import them from other formats."""
