if !/^test@/
/^(abuse|hostmaster)@(shop|club)\.example$/  owner+$1@shop.example
endif
