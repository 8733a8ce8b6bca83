# A boot sector that counts on its disk, and reads back what it wrote. After a reboot it goes on from its last number.
# Sector 1 has that number, sector 2 the number of boots, and sector 8 + N % 64 the number N. It halts at any error.
        .code16
        .intel_syntax noprefix
        .set BUFFER, 0x8000
        .globl _start
_start: xor ax, ax
        mov ds, ax
        mov ss, ax
        mov sp, 0x7c00
        mov bx, 2
        call read
        inc eax
        call write
        mov bx, 1
        call read
        mov edi, eax
again:  mov eax, edi
        call verify
        sub eax, 16
        jb next
        call verify
next:   inc edi
        mov eax, edi
        call place
        call write
        mov bx, 1
        call write
        sti
        hlt
        jmp again

place:  mov bx, ax
        and bx, 63
        add bx, 8
        ret

verify: mov ebp, eax
        call place
        call read
        cmp eax, ebp
        jne failed
        ret

# Both move eax to or from sector bx.
read:   mov dword ptr [BUFFER], -1
        mov ax, 0x4200
        jmp bios
write:  mov [BUFFER], eax
        mov ax, 0x4300
bios:   mov [sector], bx
        mov si, offset packet
        mov dl, 0x80
        int 0x13
        jc failed
        mov eax, [BUFFER]
        ret

failed: cli
        hlt
        jmp failed

        .org 480
packet: .word 16, 1, BUFFER, 0
sector: .quad 0
        .org 510
        .word 0xaa55
